# error: keySecretRef and ttl apply to JSON Web Tokens
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  auth: {enabled: true, token: {type: Simple, ttl: 5m}}
