{{- if .Values.prometheusRule.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "quorate.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "quorate.monitoringLabels" (dict "root" . "labels" .Values.prometheusRule.labels "selector" "ruleSelector") | nindent 4 }}
spec:
  {{- .Files.Get "monitoring/rules.yaml" | nindent 2 }}
{{- end }}
