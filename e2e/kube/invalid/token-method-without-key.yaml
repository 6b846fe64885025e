# error: signMethod describes the key in keySecretRef
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  auth: {enabled: true, token: {signMethod: RS256}}
