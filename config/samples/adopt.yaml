# Takes over a running etcd without a break: three new members join it. docs/runbooks/move.md shows the steps and the Secrets.
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: orders
spec:
  replicas: 3
  bootstrap:
    adopt:
      endpoints:
      - https://10.0.0.21:2379
      clientTLSSecretRef:
        name: orders-old-client
      caSecretRef:
        name: orders-old-ca
      rotateCAs: [Peer]   # so that client certificates are not valid on the peer port
      goal: Join
