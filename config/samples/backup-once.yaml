# One backup of the quick start's cluster into S3, read back and compared.
apiVersion: v1
kind: Secret
metadata:
  name: s3-credentials
stringData:
  accessKeyID: change-me
  secretAccessKey: change-me
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: db-once
spec:
  clusterRef:
    name: db
  destination:
    # Create this key as docs/backups.md shows, and keep a copy outside the Kubernetes cluster. No restore works without it.
    encryptionSecretRef:
      name: backup-key
    s3:
      endpoint: https://s3.example.org
      bucket: etcd-backups
      key: db/once.db
      forcePathStyle: true
      credentialsSecretRef:
        name: s3-credentials
  compression: None
  verify: Hash
