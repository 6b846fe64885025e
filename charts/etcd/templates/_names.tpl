{{- /*
The name of a chart's main objects. Parent charts call it with the context of this subchart. Template names are global, so it may replace
the template of the same name in other subcharts, and must not depend on this chart.
*/ -}}
{{- define "common.names.fullname" -}}
{{- $chart := .Values.nameOverride | default .Chart.Name }}
{{- $generated := contains $chart .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $chart) }}
{{- .Values.fullnameOverride | default $generated | trunc 63 | trimSuffix "-" }}
{{- end }}

{{- define "quorate.etcd.name" -}}
{{ include "common.names.fullname" . }}
{{- end }}

{{- /* Metadata of an object. Takes root, name, and optionally namespace, labels and annotations. */ -}}
{{- define "quorate.etcd.metadata" -}}
{{- $root := .root }}
{{- $own := dict
  "app.kubernetes.io/name" "etcd"
  "app.kubernetes.io/instance" $root.Release.Name
  "app.kubernetes.io/managed-by" $root.Release.Service
  "helm.sh/chart" (printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_") -}}
name: {{ .name }}
namespace: {{ .namespace | default $root.Release.Namespace | quote }}
labels: {{- merge (dict) (.labels | default dict) $own ($root.Values.commonLabels | default dict) | toYaml | nindent 2 }}
{{- with merge (dict) (.annotations | default dict) ($root.Values.commonAnnotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* Not empty if authentication is enabled. Older versions of Bitnami's chart call the value `enabled`. */ -}}
{{- define "quorate.etcd.hasPassword" -}}
{{ if or .Values.auth.rbac.create .Values.auth.rbac.enabled }}true{{ end }}
{{- end }}

{{- /* The Secret and the key with the root password, as YAML. */ -}}
{{- define "quorate.etcd.passwordRef" -}}
{{- $rbac := .Values.auth.rbac -}}
name: {{ tpl ($rbac.existingSecret | default "") . | default (include "quorate.etcd.name" .) | quote }}
key: {{ and $rbac.existingSecret $rbac.existingSecretPasswordKey | default "etcd-root-password" | quote }}
{{- end }}

{{- /* A scalar as text. Helm reads numbers as floats, which it would print with an exponent. */ -}}
{{- define "quorate.etcd.text" -}}
{{ if kindIs "invalid" . }}{{ else if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end }}
{{- end }}
