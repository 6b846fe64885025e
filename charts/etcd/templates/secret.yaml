{{- include "quorate.etcd.normalize" . }}
{{- if and (include "quorate.etcd.hasPassword" .) (not .Values.auth.rbac.existingSecret) }}
{{- $name := include "quorate.etcd.name" . }}
{{- $stored := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "etcd-root-password" "" | b64dec }}
{{- $password := coalesce (include "quorate.etcd.text" .Values.auth.rbac.rootPassword) $stored (randAlphaNum 32) }}
{{- if gt (len $password) 72 }}{{ fail "auth.rbac.rootPassword is longer than 72 bytes, which etcd cannot store: set a shorter one" }}{{ end }}
apiVersion: v1
kind: Secret
metadata: {{- include "quorate.etcd.metadata" (dict "root" . "name" $name) | nindent 2 }}
type: Opaque
data:
  etcd-root-password: {{ b64enc $password | quote }}
{{- end }}
