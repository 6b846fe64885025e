image: localhost/etcd:v3.5.37
password: ""
commonAnnotations: {}
preUpgradeJob:
  enabled: true
