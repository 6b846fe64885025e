# error: a client without a password needs its own certificate
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  tls: {client: {clientCertAuth: false}}
  clients: [{name: app}]
