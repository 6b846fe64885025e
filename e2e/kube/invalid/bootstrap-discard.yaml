# error: discard must be 16 hexadecimal digits
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  bootstrap: {new: {discard: all}}
