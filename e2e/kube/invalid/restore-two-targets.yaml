# error: set exactly one of target.time and target.revision
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  bootstrap: {restore: {backupRef: {name: a}, target: {revision: 5, time: "2026-03-01T14:30:00Z"}}}
