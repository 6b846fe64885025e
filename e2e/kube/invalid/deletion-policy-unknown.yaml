# error: supported values: "Retain", "Delete", "SnapshotThenDelete"
# local error: spec.deletionPolicy: "Orphan" is not one of Retain, Delete, SnapshotThenDelete
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  deletionPolicy: Orphan
