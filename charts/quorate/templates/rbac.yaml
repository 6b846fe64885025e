{{- $watched := include "quorate.watchNamespaces" . | fromJsonArray -}}
{{- $name := include "quorate.name" . }}
{{- $labels := include "quorate.labels" . }}
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "quorate.serviceAccount" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- if .Values.rbac.create }}
{{- $subject := dict "kind" "ServiceAccount" "name" (include "quorate.serviceAccount" .) "namespace" .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-lease
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
rules:
{{ .Files.Get "rules/own.yaml" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-lease
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-lease }
subjects: [{{ toJson $subject }}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  # With the namespace: a second release of the name in another one has a role of its own.
  name: {{ $name }}-{{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
rules:
{{ .Files.Get "rules/cluster.yaml" }}
{{- if not $watched }}
{{ .Files.Get "rules/managed.yaml" }}
{{- if (.Values.statusPage).enabled }}
{{ .Files.Get "rules/status-page.yaml" }}
{{- end }}
{{- else if has "*" .Values.clientNamespaces }}
{{ .Files.Get "rules/clients.yaml" }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-{{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}-{{ .Release.Namespace }} }
subjects: [{{ toJson $subject }}]
{{- range $watched }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-{{ $.Release.Namespace }}
  namespace: {{ . }}
  labels: {{- $labels | nindent 4 }}
rules:
{{ $.Files.Get "rules/managed.yaml" }}
{{- if ($.Values.statusPage).enabled }}
{{ $.Files.Get "rules/status-page.yaml" }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-{{ $.Release.Namespace }}
  namespace: {{ . }}
  labels: {{- $labels | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-{{ $.Release.Namespace }} }
subjects: [{{ toJson $subject }}]
{{- end }}
{{- if and $watched (not (has "*" .Values.clientNamespaces)) }}
{{- range without (.Values.clientNamespaces | default list) $watched }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-{{ $.Release.Namespace }}-clients
  namespace: {{ . }}
  labels: {{- $labels | nindent 4 }}
rules:
{{ $.Files.Get "rules/clients.yaml" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-{{ $.Release.Namespace }}-clients
  namespace: {{ . }}
  labels: {{- $labels | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-{{ $.Release.Namespace }}-clients }
subjects: [{{ toJson $subject }}]
{{- end }}
{{- end }}
{{- end }}
