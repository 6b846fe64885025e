# error: extraArgs must contain flag names without dashes
# local error: spec.extraArgs.--log-outputs: use the flag's long name without dashes
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  extraArgs: {--log-outputs: stderr}
