apiVersion: v2
name: etcd
description: Upstream etcd with the names, the upgrade hook and the restart behaviour of Bitnami's chart, for the test of docs/bitnami.md
version: 0.0.0
