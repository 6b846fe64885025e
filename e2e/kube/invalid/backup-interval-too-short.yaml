# error: continuous.interval must be from 1s to 5m
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  schedule: "@daily"
  continuous: {interval: 10ms}
  destination: {s3: {bucket: etcd-backups, prefix: db}}
