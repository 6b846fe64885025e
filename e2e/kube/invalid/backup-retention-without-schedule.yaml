# error: are valid only with schedule
# local error: spec.retention: is valid only with schedule
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  retention: {keepLast: 3}
  destination: {s3: {bucket: etcd-backups, prefix: db}}
