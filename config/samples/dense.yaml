# One of many small hosted control planes that share nodes. Node-local volumes do not count against a node's limit of attached volumes.
# The requests suit a control plane that is mostly at rest. Measure yours.
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: tenant
spec:
  replicas: 3
  storage:
    size: 2Gi
    storageClassName: local-path
    # Volumes of replaced members take room on the nodes' disks.
    retainFor: 1h
  resources:
    requests: {cpu: 20m, memory: 64Mi}
    limits: {memory: 1Gi}
---
# Node-local volumes are lost with their nodes, so every write is archived.
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: tenant-continuous
spec:
  clusterRef:
    name: tenant
  schedule: "0 */6 * * *"
  continuous: {}
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 256Mi}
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
