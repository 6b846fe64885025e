{{- /*
Labels of a PodMonitor or PrometheusRule. Arguments: root, labels (the user's) and selector (the field of a Prometheus that selects the
kind). Without labels of the user, it gets those that an installed Prometheus requires: kube-prometheus-stack ignores objects without
the label of its own release.
*/ -}}
{{- define "quorate.monitoringLabels" -}}
{{- $labels := deepCopy (.labels | default dict) }}
{{- if and (not $labels) (.root.Capabilities.APIVersions.Has "monitoring.coreos.com/v1/Prometheus") }}
{{- range (lookup "monitoring.coreos.com/v1" "Prometheus" "" "").items }}
{{- $labels = merge $labels (dig "spec" $.selector "matchLabels" dict .) }}
{{- end }}
{{- end }}
{{- toYaml (merge $labels (include "quorate.labels" .root | fromYaml)) }}
{{- end }}
