{{- include "quorate.etcd.normalize" . }}
{{- $policy := (include "quorate.etcd.mergedSpec" . | fromYaml).networkPolicy }}
{{- if and (kindIs "map" $policy) $policy.enabled (kindIs "map" $policy.egress) $policy.egress.enabled }}
{{- $cluster := include "quorate.etcd.name" . }}
# Allows the pods of this chart to connect to the API server. The operator creates the policies of members and jobs.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "quorate.etcd.metadata" (dict "root" . "name" (printf "%s-chart" $cluster)) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/instance: {{ $cluster | quote }}}
    matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [etcd-readiness, etcd-uninstall]}]
  policyTypes: [Egress]
  egress:
  # The DNS pods of OpenShift listen on 5353.
  - ports: [{port: 53, protocol: UDP}, {port: 53}, {port: 5353, protocol: UDP}, {port: 5353}]
  {{- with (.Values.quorate.networkPolicy).apiServer }}{{ toYaml . | nindent 2 }}{{ else }}
  - ports: [{port: 443}, {port: 6443}]
  {{- end }}
{{- end }}
