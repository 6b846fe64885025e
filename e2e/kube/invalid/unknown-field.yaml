# error: .spec.replica: field not declared in schema
# local error: spec.replica: is not a field of spec
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  replica: 3
