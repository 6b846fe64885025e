# error: schedule must have five fields
# local error: spec.schedule: "every day" is not a schedule
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  schedule: every day
  destination: {s3: {bucket: etcd-backups, prefix: db}}
