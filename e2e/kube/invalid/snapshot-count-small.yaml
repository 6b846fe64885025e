# error: should be greater than or equal to 100
# local error: spec.options.snapshotCount: 10 is out of range
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  options: {snapshotCount: 10}
