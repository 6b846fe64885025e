# error: password needs auth.enabled
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  clients: [{name: app, password: {}}]
