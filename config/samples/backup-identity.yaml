# With the identity that a cloud gives to pods, instead of keys in a Secret. On AWS:
#   kubectl create serviceaccount quorate-backup
#   kubectl annotate serviceaccount quorate-backup eks.amazonaws.com/role-arn=arn:aws:iam::111122223333:role/etcd-backups
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: db-daily
spec:
  clusterRef:
    name: db
  schedule: "0 3 * * *"
  destination:
    # Create this key as docs/backups.md shows, and keep a copy outside the Kubernetes cluster. No restore works without it.
    encryptionSecretRef:
      name: backup-key
    s3:
      bucket: etcd-backups
      prefix: db/daily
      region: eu-central-1
