# error: must be at least 1m
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  clients: [{name: a, certificateValidity: 10s}]
