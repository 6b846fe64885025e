# error: version must have three numbers: use a value such as 3.7.3
# local error: spec.version: "v3.7" is not a version
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  engine: etcd
  version: v3.7
