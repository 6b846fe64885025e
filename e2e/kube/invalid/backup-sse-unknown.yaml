# error: sse must be AES256 or aws:kms
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  destination: {s3: {bucket: etcd-backups, sse: rot13}}
