# error: recovery.target is valid only with recovery.from: Backup
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  recovery: {target: {revision: 5}}
