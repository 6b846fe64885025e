# For a namespace that denies egress by default.
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: isolated
spec:
  replicas: 3
  networkPolicy:
    egress:
      enabled: true
      stores:
      - {port: 443, cidr: 192.0.2.0/24}
      - port: 9000
        namespaceSelector:
          matchLabels: {kubernetes.io/metadata.name: minio}
