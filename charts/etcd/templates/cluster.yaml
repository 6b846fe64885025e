{{- include "quorate.etcd.normalize" . }}
{{- include "quorate.etcd.validate" . }}
{{- $name := include "quorate.etcd.name" . }}
{{- $spec := include "quorate.etcd.mergedSpec" . }}
{{- $annotations := dict "quorate.dev/spec-hash" (sha256sum $spec) }}
{{- if and .Values.quorate.enabled .Values.quorate.leaderElection }}
  {{- $_ := set $annotations "quorate.dev/operator-lease" (include "quorate.name" .Subcharts.quorate) }}
{{- end }}
{{- with include "quorate.etcd.storageClassWarning" . }}
# {{ . }}
{{- end }}
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {{- include "quorate.etcd.metadata" (dict "root" . "name" $name "annotations" $annotations) | nindent 2 }}
spec: {{- $spec | nindent 2 }}
{{- with .Values.backup }}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata: {{- include "quorate.etcd.metadata" (dict "root" $ "name" $name) | nindent 2 }}
spec: {{- merge (dict "clusterRef" (dict "name" $name)) . | toYaml | nindent 2 }}
{{- end }}
