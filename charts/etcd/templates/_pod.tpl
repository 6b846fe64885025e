{{- /* The template of a pod that runs one command of the operator's image. Takes root, name, container, spec, and optionally labels. */ -}}
{{- define "quorate.etcd.commandPod" -}}
{{- $operator := .root.Values.quorate }}
{{- $container := dict "terminationMessagePolicy" "FallbackToLogsOnError" "resources" ($operator.resources | default dict) }}
{{- if $operator.enabled }}
  {{- $tag := include "quorate.etcd.text" $operator.image.tag | default .root.Subcharts.quorate.Chart.AppVersion }}
  {{- $_ := merge $container (dict "image" (printf "%s:%s" $operator.image.repository $tag) "imagePullPolicy" $operator.image.pullPolicy) }}
{{- end -}}
metadata:
  # A sidecar would keep a job from finishing.
  labels: {{ merge (dict "sidecar.istio.io/inject" "false") (.labels | default dict) | toJson }}
  annotations: {linkerd.io/inject: disabled}
spec:
  {{- toYaml .spec | nindent 2 }}
  serviceAccountName: {{ .name }}
  securityContext: {{ $operator.podSecurityContext | default (dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault")) | toJson }}
  {{- range $field, $value := pick $operator "imagePullSecrets" "nodeSelector" "tolerations" }}
  {{- with $value }}
  {{ $field }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  containers:
  - securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL]}
    {{- merge .container $container | toYaml | nindent 4 }}
{{- end }}

{{- /* A ServiceAccount with access to the EtcdCluster and EtcdBackup of this release. Takes root, name and verbs. */ -}}
{{- define "quorate.etcd.commandAccount" -}}
{{- $metadata := include "quorate.etcd.metadata" . -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata | nindent 2 }}
rules:
- apiGroups: [quorate.dev]
  resources: [etcdclusters, etcdbackups]
  resourceNames: [{{ include "quorate.etcd.name" .root }}]
  verbs: {{ toJson .verbs }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .name }}}
subjects: [{kind: ServiceAccount, name: {{ .name }}, namespace: {{ .root.Release.Namespace | quote }}}]
{{- end }}
