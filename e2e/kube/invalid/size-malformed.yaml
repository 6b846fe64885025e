# error: a size must be a number of bytes or a number with a suffix: use a value such as 512Mi
# local error: spec.storage.size: "16GB" is not a size
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  storage: {size: 16GB}
