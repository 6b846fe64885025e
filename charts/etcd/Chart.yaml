apiVersion: v2
name: etcd
description: One etcd cluster that the Quorate operator runs. It takes the common values of Bitnami's etcd chart, and has the same Service and Secret names.
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
keywords: [etcd]
dependencies:
- name: quorate
  version: ">=0.0.0-0"
  condition: quorate.enabled
