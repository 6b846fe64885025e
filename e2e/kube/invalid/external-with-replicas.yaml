# error: external is an etcd that the operator does not run
# local error: spec.replicas: has no effect with external
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  replicas: 5
  external: {endpoints: ['http://10.0.0.11:2379']}
