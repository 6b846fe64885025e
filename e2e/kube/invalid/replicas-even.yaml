# error: use one less or one more
# local error: spec.replicas: 4 is even
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  replicas: 4
