# error: with schedule, set destination.gcs.prefix instead of key
# local error: spec.destination.gcs.key: with schedule, set prefix instead of key
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  schedule: '0 3 * * *'
  destination: {gcs: {bucket: etcd-backups, key: db.db}}
