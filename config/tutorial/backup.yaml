# A continuous backup for docs/tutorial.md. It uses a volume, so that you need no bucket. In production, keep backups outside the
# Kubernetes cluster, as config/samples/backup-continuous.yaml does.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: continuous
spec:
  clusterRef:
    name: db
  schedule: "@daily"
  continuous: {}
  destination:
    pvc:
      claimName: backups
