{{- if (.Values.prometheusRule).enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "quorate.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "quorate.monitoringLabels" (dict "root" . "labels" .Values.prometheusRule.labels "selector" "ruleSelector") | nindent 4 }}
spec:
  {{- $rules := .Files.Get "monitoring/rules.yaml" | fromYaml }}
  {{- include "quorate.tuneRules" (dict "rules" $rules "settings" (.Values.prometheusRule.rules | default dict)) }}
  {{- with .Values.prometheusRule.runbookBaseURL }}
  {{- $base := trimSuffix "/" . }}
  {{- $extension := $.Values.prometheusRule.runbookExtension | default ".md" }}
  {{- range $group := $rules.groups }}
  {{- range $group.rules }}
  {{- $page := .annotations.runbook | replace ".md" $extension | replace "README.html" "index.html" }}
  {{- $_ := set .annotations "runbook_url" (printf "%s/%s" $base $page) }}
  {{- end }}
  {{- end }}
  {{- end }}
  {{- toYaml $rules | nindent 2 }}
{{- end }}
