# error: endpoint must be a URL: start it with https://
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  destination: {s3: {bucket: etcd-backups, endpoint: s3.example.org}}
