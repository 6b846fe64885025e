# Into Azure Blob Storage, with a key of the storage account:
#   kubectl create secret generic azure --from-literal=accountKey=...
# On AKS, the workload identity of the service account quorate-backup replaces the Secret. Then leave out credentialsSecretRef, and add:
#   podTemplate: {metadata: {labels: {azure.workload.identity/use: "true"}}}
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
    azure:
      account: acme
      container: etcd-backups
      prefix: db/daily
      credentialsSecretRef:
        name: azure
