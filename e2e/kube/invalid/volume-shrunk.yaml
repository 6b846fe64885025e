# error: storage.size cannot shrink: use the current size or a larger one
# local error: spec.storage.size: storage.size cannot shrink
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  paused: true
  storage: {size: 32Gi}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  paused: true
  storage: {size: 16Gi}
