# error: externalAddresses must be DNS names or IP addresses
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  service: {client: {externalAddresses: ["https://etcd.example.org"]}}
