# Several control planes on one cluster. Each has a certificate of its own, and reaches only the keys under its prefix (docs/access.md).
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: shared
spec:
  replicas: 3
  auth:
    enabled: true
  clients:
  # kube-apiserver --etcd-prefix=/team-a --etcd-compaction-interval=0
  - name: team-a
    permissions:
    - prefix: /team-a/
    secret:
      format: KubeAPIServer
      name: team-a-etcd
  # The external etcd of a Cluster of Cluster API: Secrets team-b-etcd and team-b-apiserver-etcd-client.
  - name: team-b
    # Machines copy the certificate once, so it must outlast them.
    certificateValidity: 26280h
    permissions:
    - prefix: /team-b/
    secret:
      format: ClusterAPI
  # Reads all keys.
  - name: auditor
    permissions:
    - prefix: ""
      access: Read
