# error: use https://, or set allowHTTP: true
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  destination: {s3: {bucket: etcd-backups, endpoint: 'http://s3.example.org'}}
