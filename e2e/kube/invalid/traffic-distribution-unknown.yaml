# error: trafficDistribution must be PreferSameZone, PreferSameNode or PreferClose
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  service: {client: {trafficDistribution: Nearest}}
