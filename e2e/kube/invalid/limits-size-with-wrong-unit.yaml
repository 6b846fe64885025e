# error: use a value such as 512Mi
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  clients: [{name: app, limits: {readBytesPerSecond: 20MB}}]
