# error: use only the container, without a path
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  destination: {azure: {account: acme, container: etcd-backups/db}}
