# error: spec.options.maxConcurrentStreams
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  options: {maxConcurrentStreams: 4294967295}
