# error: with schedule, set destination.s3.prefix instead of key
# local error: spec.destination.s3.key: with schedule, set prefix instead of key
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  schedule: '0 3 * * *'
  destination: {s3: {bucket: etcd-backups, key: db.db}}
