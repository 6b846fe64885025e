# error: should be greater than or equal to 60
# local error: spec.progressDeadlineSeconds: 5 is out of range
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  progressDeadlineSeconds: 5
