{{- include "quorate.etcd.normalize" . }}
{{- if .Values.quorate.enabled }}
{{- $cluster := include "quorate.etcd.name" . }}
{{- $name := printf "%s-uninstall" $cluster }}
{{- $hook := dict "helm.sh/hook" "pre-delete" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $args := list "uninstall" $cluster }}
{{- if .Values.backup }}{{ $args = append $args (print "--backup=" $cluster) }}{{ end }}
# Helm deletes all objects of a release at once. This job deletes the cluster first, while its operator can still stop the members.
apiVersion: batch/v1
kind: Job
metadata: {{- include "quorate.etcd.metadata" (dict "root" . "name" $name "annotations" $hook) | nindent 2 }}
spec:
  backoffLimit: 2
  {{- $pod := dict "root" . "name" $name "container" (dict "name" "uninstall" "args" $args) "spec" (dict "restartPolicy" "Never") }}
  {{- $_ := set $pod "labels" (dict "app.kubernetes.io/name" "etcd-uninstall" "app.kubernetes.io/instance" $cluster) }}
  template: {{- include "quorate.etcd.commandPod" $pod | nindent 4 }}
---
{{ include "quorate.etcd.commandAccount" (dict "root" . "name" $name "verbs" (list "get" "delete")) }}
{{- end }}
