# error: bootstrap.adopt cannot be added or removed
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  paused: true
  tls: {insecure: true}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  paused: true
  tls: {insecure: true}
  bootstrap: {adopt: {endpoints: ["http://etcd:2379"]}}
