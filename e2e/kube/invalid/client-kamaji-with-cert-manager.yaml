# error: format Kamaji needs the CA key
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  clients: [{name: kamaji, secret: {format: Kamaji}}]
  tls: {client: {certManager: {issuerRef: {name: a}}}}
