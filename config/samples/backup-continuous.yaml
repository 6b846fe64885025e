# Archives every write between the snapshots. Any time of the last three days can be restored, and deleted keys can be undeleted.
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: db-continuous
spec:
  clusterRef:
    name: db
  schedule: "0 */6 * * *"
  continuous: {}
  retention:
    maxAge: 72h
  destination:
    # Create this key as docs/backups.md shows, and keep a copy outside the Kubernetes cluster. No restore works without it.
    encryptionSecretRef:
      name: backup-key
    s3:
      bucket: etcd-backups
      region: eu-central-1
      credentialsSecretRef:
        name: s3-credentials
