# error: use only the name, without .blob.core.windows.net
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  destination: {azure: {account: acme.blob.core.windows.net, container: etcd-backups}}
