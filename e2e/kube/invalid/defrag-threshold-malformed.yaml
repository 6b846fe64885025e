# error: quotaUsageAbove must be a percentage
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  maintenance: {defrag: {rule: {quotaUsageAbove: "120%"}}}
