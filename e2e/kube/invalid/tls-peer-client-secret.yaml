# error: only members connect to the peer port
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  tls: {peer: {secretRef: {name: a}, clientSecretRef: {name: a}}}
