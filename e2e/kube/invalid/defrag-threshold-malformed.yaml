# error: quotaUsageAbove must be a percentage
# local error: spec.maintenance.defrag.rule.quotaUsageAbove: use a percentage
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  maintenance: {defrag: {rule: {quotaUsageAbove: "120%"}}}
