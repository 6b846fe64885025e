# error: use the value of status.recovery.hash
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  recovery: {acknowledge: yes-please}
