# error: cannot be added or removed later: create a new EtcdCluster
# local error: spec.bootstrap: bootstrap cannot change between an empty key space, a backup and a running cluster
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  paused: true
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  paused: true
  bootstrap: {restore: {backupRef: {name: a}}}
