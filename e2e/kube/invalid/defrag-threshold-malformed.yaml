# error: quotaUsageAbove is a percentage
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  maintenance: {defrag: {rule: {quotaUsageAbove: "120%"}}}
