{{- include "quorate.etcd.normalize" . }}
{{- if and (include "quorate.etcd.hasPassword" .) (not .Values.auth.rbac.existingSecret) }}
{{- $name := include "quorate.etcd.name" . }}
{{- $stored := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "etcd-root-password" "" | b64dec }}
{{- $password := include "quorate.etcd.text" .Values.auth.rbac.rootPassword | default $stored }}
{{- /* `helm template` cannot read the stored password, and would replace it each time. The operator generates it then. */}}
{{- $secrets := lookup "v1" "Secret" .Release.Namespace "" }}
{{- /* It also does if it has kept the password of an earlier installation, because only it knows whether that data returns. */}}
{{- $isKept := false }}
{{- range $secrets.items }}{{ if eq (dig "labels" "quorate.dev/kept-for" "" .metadata) $name }}{{ $isKept = true }}{{ end }}{{ end }}
{{- if and (not $password) $secrets (not $isKept) }}{{ $password = randAlphaNum 32 }}{{ end }}
{{- $annotations := ternary (dict "quorate.dev/generate-password" "etcd-root-password") dict (empty $password) }}
{{- if gt (len $password) 72 }}{{ fail "auth.rbac.rootPassword is longer than 72 bytes, which etcd cannot store: set a shorter one" }}{{ end }}
apiVersion: v1
kind: Secret
metadata: {{- include "quorate.etcd.metadata" (dict "root" . "name" $name "annotations" $annotations) | nindent 2 }}
type: Opaque
{{- with $password }}
data:
  etcd-root-password: {{ b64enc . | quote }}
{{- end }}
{{- end }}
