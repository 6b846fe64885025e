# error: use the value of status.recovery.hash
# local error: spec.recovery.acknowledge: use the hash from status.recovery.hash
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  recovery: {acknowledge: yes-please}
