# error: continuous needs verified snapshots
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  continuous: {}
  destination: {s3: {bucket: etcd-backups, prefix: db}}
