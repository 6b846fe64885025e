# error: user needs a password
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  external: {endpoints: ['http://10.0.0.11:2379'], user: admin}
