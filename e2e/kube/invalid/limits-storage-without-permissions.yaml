# error: limits.storage counts the keys that a client may write
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  clients: [{name: app, limits: {storage: 1Gi}}]
