{{- include "quorate.etcd.validate" . }}
{{- $name := include "quorate.etcd.name" . }}
{{- $spec := include "quorate.etcd.spec" . | fromYaml }}
{{- with $spec.Error }}{{ fail (print "the values do not form an EtcdCluster: " .) }}{{ end }}
{{- include "quorate.etcd.merge" (dict "into" $spec "from" .Values.cluster) }}
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {{- include "quorate.etcd.metadata" (dict "root" . "name" $name) | nindent 2 }}
spec: {{- toYaml $spec | nindent 2 }}
{{- with .Values.backup }}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata: {{- include "quorate.etcd.metadata" (dict "root" $ "name" $name) | nindent 2 }}
spec: {{- merge (dict "clusterRef" (dict "name" $name)) . | toYaml | nindent 2 }}
{{- end }}
