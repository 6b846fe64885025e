{{- include "quorate.etcd.normalize" . }}
{{- $name := include "quorate.etcd.name" . }}
{{- $metrics := .Values.metrics }}
{{- if and $metrics.enabled $metrics.podMonitor.enabled }}
{{- $monitor := $metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- include "quorate.etcd.metadata" (dict "root" . "name" $name "namespace" $monitor.namespace "labels" $monitor.additionalLabels) | nindent 2 }}
spec:
  namespaceSelector: {matchNames: [{{ .Release.Namespace | quote }}]}
  selector:
    matchLabels: {quorate.dev/cluster: {{ $name }}, quorate.dev/role: member}
  podMetricsEndpoints:
  - port: http-metrics
    {{- with $monitor.interval }}
    interval: {{ . }}
    {{- end }}
    {{- with $monitor.scrapeTimeout }}
    scrapeTimeout: {{ . }}
    {{- end }}
    # The same labels as with the PodMonitor of the chart quorate, so that its alerts and dashboard apply.
    {{- $cluster := dict "targetLabel" "etcd_cluster" "replacement" $name }}
    {{- $job := dict "targetLabel" "job" "replacement" (printf "etcd/%s/%s" .Release.Namespace $name) }}
    relabelings: {{- concat (list $cluster $job) ($monitor.relabelings | default list) | toYaml | nindent 4 }}
{{- end }}
{{- if and $metrics.enabled $metrics.prometheusRule.enabled }}
{{- $rule := $metrics.prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "quorate.etcd.metadata" (dict "root" . "name" $name "namespace" $rule.namespace "labels" $rule.additionalLabels) | nindent 2 }}
spec:
  groups:
  - name: {{ $name }}
    {{- if not (has (kindOf $rule.rules) (list "slice" "string" "invalid")) }}{{ fail "metrics.prometheusRule.rules must be a list" }}{{ end }}
    rules: {{- tpl (kindIs "string" $rule.rules | ternary ($rule.rules | default "[]") (toYaml ($rule.rules | default list))) . | nindent 6 }}
{{- end }}
