# error: set exactly one of restore.backupRef
# local error: spec.bootstrap.restore: set exactly one of backupRef
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  bootstrap: {restore: {backupRef: {name: a}, source: {s3: {bucket: etcd-backups, key: a.db}}}}
