# error: use only the bucket, without s3:// or a path
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  destination: {s3: {bucket: 's3://etcd-backups/db'}}
