# Into Google Cloud Storage. On GKE, the pod's service account needs no key:
#   kubectl create serviceaccount quorate-backup
#   gcloud storage buckets add-iam-policy-binding gs://etcd-backups --role=roles/storage.objectUser \
#     --member=principal://iam.googleapis.com/projects/NUMBER/locations/global/workloadIdentityPools/PROJECT.svc.id.goog/subject/ns/NAMESPACE/sa/quorate-backup
# Elsewhere, name a Secret with a service account key in key.json:
#   credentialsSecretRef: {name: google}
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
    gcs:
      bucket: etcd-backups
      prefix: db/daily
