# error: externalAddresses must be DNS names or IP addresses
# local error: spec.service.client.externalAddresses: "https://etcd.example.org" is not a DNS name or IP address with an optional port
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  service: {client: {externalAddresses: ["https://etcd.example.org"]}}
