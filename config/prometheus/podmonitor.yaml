apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: quorate
  namespace: quorate-system
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: quorate}
  podMetricsEndpoints:
  # The operator says itself which object a series speaks of.
  - {port: metrics, interval: 30s, honorLabels: true}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: quorate-members
  namespace: quorate-system
spec:
  namespaceSelector: {any: true}
  selector:
    matchLabels: {quorate.dev/role: member}
  podMetricsEndpoints:
  - port: http-metrics
    interval: 30s
    relabelings:
    - sourceLabels: [__meta_kubernetes_pod_label_quorate_dev_cluster]
      targetLabel: etcd_cluster
    # The etcd alerts and dashboard of kube-prometheus-stack select jobs that contain "etcd", and take each job for one cluster.
    - sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_quorate_dev_cluster]
      separator: /
      replacement: etcd/$1
      targetLabel: job
