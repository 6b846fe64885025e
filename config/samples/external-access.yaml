# For clients outside of the Kubernetes cluster, through a gateway that passes TLS through (docs/cluster-reference.md).
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: db-external
spec:
  replicas: 3
  service:
    client:
      # The members' certificates become valid for it, without a restart.
      externalAddresses: ["etcd.example.org:443"]
  networkPolicy:
    clientSelectors:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: gateways}
