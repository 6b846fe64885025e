# error: extraArgs must contain flag names without dashes
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  extraArgs: {--log-outputs: stderr}
