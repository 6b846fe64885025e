# error: none that the operator sets
# local error: spec.extraArgs.initial-cluster-state: --initial-cluster-state is set by the operator
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  extraArgs: {initial-cluster-state: existing}
