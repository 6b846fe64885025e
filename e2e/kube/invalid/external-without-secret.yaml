# error: external.endpoints must be client URLs
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  external: {endpoints: ['https://10.0.0.11:2379']}
