# error: etcd has neither limits of clients nor an audit log
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  engine: etcd
  version: 3.7.3
  clients: [{name: app, limits: {writesPerSecond: 10}}]
