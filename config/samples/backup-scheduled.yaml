# Every hour; the last 24 are kept, never fewer than 3, and always the last verified one.
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: db-hourly
spec:
  clusterRef:
    name: db
  schedule: "0 * * * *"
  timeZone: Europe/Berlin
  startingDeadlineSeconds: 1800
  immediate: true
  destination:
    # Create this key as docs/backups.md shows, and keep a copy outside the Kubernetes cluster. No restore works without it.
    encryptionSecretRef:
      name: backup-key
    s3:
      bucket: etcd-backups
      prefix: db/hourly
      region: eu-central-1
      credentialsSecretRef:
        name: s3-credentials
  retention:
    keepLast: 24
    maxAge: 48h
    minKeep: 3
