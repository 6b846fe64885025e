# error: schedule must have five fields: minute hour day month weekday
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  maintenance: {defrag: {schedule: nightly}}
