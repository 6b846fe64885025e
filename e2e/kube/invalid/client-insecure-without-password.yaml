# error: a client without a password needs a certificate of its own
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  tls: {insecure: true}
  clients: [{name: app}]
