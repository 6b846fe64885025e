{{- include "quorate.etcd.normalize" . }}
{{- $name := printf "%s-headless" (include "quorate.etcd.name" .) }}
# It has no selector: the operator publishes its names (service.client.ordinalNames of the EtcdCluster).
apiVersion: v1
kind: Service
metadata: {{- include "quorate.etcd.metadata" (dict "root" . "name" $name "annotations" .Values.service.headless.annotations) | nindent 2 }}
spec:
  clusterIP: None
  ports:
  - {name: client, port: 2379}
