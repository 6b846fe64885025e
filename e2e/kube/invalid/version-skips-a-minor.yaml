# error: set an intermediate version first
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  engine: etcd
  version: 3.5.21
  paused: true
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  engine: etcd
  version: 3.7.3
  paused: true
