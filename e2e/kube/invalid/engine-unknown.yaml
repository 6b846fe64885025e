# error: supported values: "quorate", "etcd"
# local error: spec.engine: "consul" is not one of quorate, etcd
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  engine: consul
