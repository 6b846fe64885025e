# error: use a value such as 512Mi
# local error: spec.clients[0].limits.readBytesPerSecond: "20MB" is not a size
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  clients: [{name: app, limits: {readBytesPerSecond: 20MB}}]
