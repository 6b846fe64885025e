# error: a limit must be more than 0
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  clients: [{name: app, limits: {readBytesPerSecond: 0.0Mi}}]
