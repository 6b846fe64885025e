{{- if (.Values.networkPolicy).enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "quorate.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  # Istio's ambient mode tunnels all connections through port 15008.
  ingress:
  - ports: [{port: 8080}, {port: 15008}]
  egress:
  - to:
    - namespaceSelector: {}
      podSelector:
        matchLabels: {app.kubernetes.io/managed-by: quorate}
    ports: [{port: 2379}, {port: 2380}, {port: 2381}, {port: 2382}, {port: 8080}, {port: 15008}]
  # The DNS pods of OpenShift listen on 5353.
  - ports: [{port: 53, protocol: UDP}, {port: 53}, {port: 5353, protocol: UDP}, {port: 5353}]
  {{- with .Values.networkPolicy.apiServer }}{{ toYaml . | nindent 2 }}{{ else }}
  - ports: [{port: 443}, {port: 6443}]
  {{- end }}
  {{- with .Values.networkPolicy.extraEgress }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}
