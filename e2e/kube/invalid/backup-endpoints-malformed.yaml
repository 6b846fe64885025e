# error: endpoints must be client URLs: start each with https://
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  endpoints: ['etcd.example.org:2379']
  destination: {s3: {bucket: etcd-backups, prefix: db}}
