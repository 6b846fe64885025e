{{- include "quorate.etcd.normalize" . }}
{{- range .Values.extraDeploy }}
---
{{ tpl (kindIs "string" . | ternary . (toYaml .)) $ }}
{{- end }}
