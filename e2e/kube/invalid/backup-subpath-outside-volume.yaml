# error: subPath must be a path below the volume's root
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata:
  name: invalid
spec:
  clusterRef: {name: db}
  destination: {pvc: {claimName: a, subPath: ../other}}
