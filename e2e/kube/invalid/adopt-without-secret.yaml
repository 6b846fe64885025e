# error: adopt.endpoints must be client URLs
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  bootstrap: {adopt: {endpoints: ['https://10.0.0.21:2379']}}
