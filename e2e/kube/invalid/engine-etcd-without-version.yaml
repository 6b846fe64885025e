# error: engine etcd requires version: set the etcd version to run
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  engine: etcd
