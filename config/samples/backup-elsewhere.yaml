# An etcd that Quorate does not run, e.g. that of a control plane, into an S3 server of this network.
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: control-plane
spec:
  endpoints:
  - https://10.0.0.11:2379
  - https://10.0.0.12:2379
  - https://10.0.0.13:2379
  clientTLSSecretRef:
    name: control-plane-etcd
  schedule: "*/30 * * * *"
  destination:
    # Create this key as docs/backups.md shows, and keep a copy outside the Kubernetes cluster. No restore works without it.
    encryptionSecretRef:
      name: backup-key
    s3:
      endpoint: https://s3.storage.svc:9000
      bucket: etcd-backups
      prefix: control-plane
      forcePathStyle: true
      credentialsSecretRef:
        name: s3-credentials
      caSecretRef:
        name: s3-authority
