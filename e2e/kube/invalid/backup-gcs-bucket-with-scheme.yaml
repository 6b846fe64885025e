# error: use only the bucket, without gs://
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  destination: {gcs: {bucket: 'gs://etcd-backups'}}
