# Certificates from cert-manager; clients and members with issuers of their own.
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: db-issued
spec:
  replicas: 3
  tls:
    client:
      certManager:
        issuerRef:
          name: etcd-clients
    peer:
      certManager:
        issuerRef:
          name: etcd-peers
      rotation:
        validity: 720h
        renewBefore: 240h
