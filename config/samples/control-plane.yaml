# The etcd of a kubeadm control plane: maintenance at night, a verified backup every hour, and every write in between.
# Its static pods stay as they are.
# docs/external.md shows how to create the Secret.
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: control-plane
  namespace: kube-system
spec:
  external:
    endpoints:
    - https://10.0.0.11:2379
    clientTLSSecretRef:
      name: control-plane-etcd
  maintenance:
    defrag:
      schedule: "0 3 * * *"
      window: 2h
      timeZone: Europe/Berlin
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: control-plane-hourly
  namespace: kube-system
spec:
  clusterRef:
    name: control-plane
  schedule: "0 * * * *"
  immediate: true
  verify: Restore
  continuous: {}
  destination:
    # Create this key as docs/backups.md shows, and keep a copy outside the Kubernetes cluster. No restore works without it.
    encryptionSecretRef:
      name: backup-key
    s3:
      bucket: etcd-backups
      prefix: control-plane
      region: eu-central-1
      credentialsSecretRef:
        name: s3-credentials
  retention:
    keepLast: 48
