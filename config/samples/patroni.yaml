# A configuration store for Patroni. docs/consumers.md has Patroni's side, and `make e2e-consumers` runs this manifest.
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: dcs
spec:
  auth: {enabled: true}
  clients:
  - name: patroni
    password: {required: true}
    permissions: [{prefix: /service/}]
