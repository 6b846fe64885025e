# A datastore for Kamaji. docs/consumers.md has the DataStore, and `make e2e-consumers` runs this manifest.
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: tenants
spec:
  auth: {enabled: true}
  # Kamaji's API servers never compact, so the members must.
  options: {autoCompactionMode: periodic, autoCompactionRetention: 5m}
  clients:
  - name: kamaji
    secret: {format: Kamaji, name: tenants-etcd, namespace: kamaji-system}
