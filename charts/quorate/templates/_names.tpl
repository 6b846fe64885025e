{{- /* Name of everything that is made here: the release's, with the chart's unless it says so already. */ -}}
{{- define "quorate.name" -}}
{{- if contains .Chart.Name .Release.Name }}{{ .Release.Name | trunc 50 | trimSuffix "-" }}
{{- else }}{{ printf "%s-%s" .Release.Name .Chart.Name | trunc 50 | trimSuffix "-" }}{{ end }}
{{- end }}

{{- define "quorate.serviceAccount" -}}
{{ default (include "quorate.name" .) .Values.serviceAccount.name }}
{{- end }}

{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "quorate.labels" -}}
{{ include "quorate.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- /* The namespaces to manage, as a JSON list. Empty: all. */ -}}
{{- define "quorate.watchNamespaces" -}}
{{ concat (.Values.watchNamespaces | default list) (.Values.watchReleaseNamespace | default false | ternary (list .Release.Namespace) list) | uniq | default list | toJson }}
{{- end }}
