{{- $watched := include "quorate.watchNamespaces" . | fromJsonArray -}}
{{- if (.Values.podMonitor).enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "quorate.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "quorate.monitoringLabels" (dict "root" . "labels" .Values.podMonitor.labels "selector" "podMonitorSelector") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  podMetricsEndpoints:
  - port: metrics
    interval: {{ .Values.podMonitor.interval | default "30s" }}
    # The operator says itself which object a series speaks of.
    honorLabels: true
{{- end }}
{{- if (.Values.memberPodMonitor).enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "quorate.name" . }}-members
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "quorate.monitoringLabels" (dict "root" . "labels" .Values.memberPodMonitor.labels "selector" "podMonitorSelector") | nindent 4 }}
spec:
  namespaceSelector:
    {{- if $watched }}
    matchNames: {{- toYaml $watched | nindent 4 }}
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchLabels: {quorate.dev/role: member}
  podMetricsEndpoints:
  - port: http-metrics
    interval: {{ .Values.memberPodMonitor.interval | default "30s" }}
    relabelings:
    - sourceLabels: [__meta_kubernetes_pod_label_quorate_dev_cluster]
      targetLabel: etcd_cluster
    # The etcd alerts and dashboard of kube-prometheus-stack select jobs that contain "etcd", and take each job for one cluster.
    - sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_quorate_dev_cluster]
      separator: /
      replacement: etcd/$1
      targetLabel: job
{{- end }}
