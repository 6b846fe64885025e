{{- if .Values.quorate.enabled }}
{{- $cluster := include "quorate.etcd.name" . }}
{{- $name := printf "%s-uninstall" $cluster }}
{{- $operator := .Subcharts.quorate }}
{{- $hook := dict "helm.sh/hook" "pre-delete" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := include "quorate.etcd.metadata" (dict "root" . "name" $name) }}
# Helm deletes all objects of a release at once. This job deletes the cluster first, while its operator can still stop the members.
apiVersion: batch/v1
kind: Job
metadata: {{- include "quorate.etcd.metadata" (dict "root" . "name" $name "annotations" $hook) | nindent 2 }}
spec:
  backoffLimit: 2
  template:
    metadata:
      # A sidecar would keep the job from finishing.
      labels: {sidecar.istio.io/inject: "false"}
      annotations: {linkerd.io/inject: disabled}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}
      securityContext: {{ toJson $operator.Values.podSecurityContext }}
      {{- range $field, $value := pick $operator.Values.AsMap "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- with $value }}
      {{ $field }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      containers:
      - name: uninstall
        image: "{{ $operator.Values.image.repository }}:{{ $operator.Values.image.tag | default $operator.Chart.AppVersion }}"
        imagePullPolicy: {{ $operator.Values.image.pullPolicy }}
        args: [uninstall, {{ $cluster }}{{ if .Values.backup }}, --backup={{ $cluster }}{{ end }}]
        resources: {{ toJson $operator.Values.resources }}
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
---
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
  resourceNames: [{{ $cluster }}]
  verbs: [get, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}]
{{- end }}
