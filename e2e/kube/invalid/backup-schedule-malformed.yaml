# error: schedule must have five fields
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  schedule: every day
  destination: {s3: {bucket: etcd-backups, prefix: db}}
