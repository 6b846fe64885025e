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

{{- /* Applies prometheusRule.rules (the argument settings) to the argument rules, in place. */ -}}
{{- define "quorate.tuneRules" -}}
{{- $names := list }}
{{- range $group := .rules.groups }}
  {{- $enabled := list }}
  {{- range $rule := $group.rules }}
    {{- $names = append $names $rule.alert }}
    {{- $own := get $.settings $rule.alert | default dict }}
    {{- if hasKey $own "threshold" }}
      {{- $old := required (printf "prometheusRule.rules.%s.threshold: this alert has no threshold: set for or expr instead" $rule.alert) $rule.annotations.threshold }}
      {{- $new := toJson $own.threshold | trimAll "\"" }}
      {{- $_ := set $rule "expr" (regexReplaceAll (printf "([<>]=?) %s\\b" (regexQuoteMeta $old)) $rule.expr (printf "${1} %s" $new)) }}
      {{- $_ = set $rule.annotations "threshold" $new }}
    {{- end }}
    {{- $_ := mergeOverwrite $rule (pick $own "for" "expr" "labels") (dict "labels" (pick $own "severity")) }}
    {{- if dig "enabled" true $own }}{{ $enabled = append $enabled $rule }}{{ end }}
  {{- end }}
  {{- $_ := set $group "rules" $enabled }}
{{- end }}
{{- range keys .settings }}
  {{- if not (has . $names) }}{{ fail (printf "prometheusRule.rules.%s: there is no such alert: use one of %s" . (join ", " $names)) }}{{ end }}
{{- end }}
{{- end }}
