# error: a duration must consist of numbers with ms, s, m or h: use a value such as 500ms
# local error: spec.repair.after: "5 minutes" is not a duration
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  repair: {after: 5 minutes}
