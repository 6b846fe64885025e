# error: use one of them, or name the group of an external issuer
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  tls: {client: {certManager: {issuerRef: {name: a, kind: AWSPCAIssuer}}}}
