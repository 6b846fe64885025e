# error: schedule must have five fields: minute hour day month weekday
# local error: spec.maintenance.defrag.schedule: "nightly" is not a schedule
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  maintenance: {defrag: {schedule: nightly}}
