# error: auth.token.ttl must be at least 10s
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  auth: {enabled: true, token: {ttl: 1s}}
