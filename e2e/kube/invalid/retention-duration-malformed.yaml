# error: options.autoCompactionRetention must be a duration (1h) with mode periodic
# local error: spec.options.autoCompactionRetention: 1000 has no unit
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  options: {autoCompactionMode: periodic, autoCompactionRetention: "1000"}
