# error: clusterDomain must be a DNS name without a trailing dot
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  clusterDomain: cluster.local.
