# error: should be less than or equal to 9
# local error: spec.replicas: 11 is out of range
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  replicas: 11
