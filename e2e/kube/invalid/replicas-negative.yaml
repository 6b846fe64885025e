# error: should be greater than or equal to 0
# local error: spec.replicas: -1 is out of range
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  replicas: -1
