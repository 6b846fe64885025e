{{- include "quorate.etcd.normalize" . }}
{{- $readiness := .Values.readiness }}
{{- if and $readiness.enabled (or .Values.quorate.enabled $readiness.image) }}
{{- $cluster := include "quorate.etcd.name" . }}
{{- $name := printf "%s-readiness" $cluster }}
{{- $labels := dict "app.kubernetes.io/name" "etcd-readiness" "app.kubernetes.io/instance" $cluster }}
{{- $args := list "readiness" $cluster (print "--spec-hash=" (include "quorate.etcd.mergedSpec" . | sha256sum)) }}
{{- $probe := dict "httpGet" (dict "port" 8080) "periodSeconds" 3 "timeoutSeconds" 3 }}
{{- $resources := dict "requests" (dict "cpu" "1m" "memory" "16Mi") }}
{{- $container := dict "name" "readiness" "image" ($readiness.image | default "") "args" $args "readinessProbe" $probe "resources" $resources }}
# `helm --wait` of Helm 3 ignores custom resources, but waits for this Deployment. Its pod becomes ready when the cluster does.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "quorate.etcd.metadata" (dict "root" . "name" $name) | nindent 2 }}
spec:
  strategy: {type: Recreate}
  # The cluster has its own deadline, and a rollout with large databases can take hours.
  progressDeadlineSeconds: 2147483647
  selector:
    matchLabels: {{ toJson $labels }}
  {{- $pod := dict "root" . "name" $name "labels" $labels "container" $container "spec" (dict "terminationGracePeriodSeconds" 1) }}
  template: {{- include "quorate.etcd.commandPod" $pod | nindent 4 }}
---
{{ include "quorate.etcd.commandAccount" (dict "root" . "name" $name "verbs" (list "get")) }}
{{- end }}
