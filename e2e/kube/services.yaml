# Required by everything else in the cluster: DNS, and volumes on the nodes' disks. cluster.sh fills in @VOLUMES@ and @DNS@.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: standard, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: rancher.io/local-path
volumeBindingMode: WaitForFirstConsumer
---
# Like the disks of a cloud. `cluster.sh volumes` creates them.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: zonal}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
# Each volume is an ext4 file system of the requested size. limited-volumes.sh creates them.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: limited}
provisioner: quorate.dev/limited
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: local-path, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: local-path}
rules:
- {apiGroups: [""], resources: [nodes, persistentvolumeclaims, configmaps, pods, pods/log], verbs: [get, list, watch]}
- {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, update, delete]}
- {apiGroups: [""], resources: [pods], verbs: [create, delete]}
- {apiGroups: [""], resources: [events], verbs: [create, patch]}
- {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: local-path}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: local-path}
subjects: [{kind: ServiceAccount, name: local-path, namespace: kube-system}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: local-path, namespace: kube-system}
data:
  config.json: |
    {"nodePathMap": [{"node": "DEFAULT_PATH_FOR_NON_LISTED_NODES", "paths": ["@VOLUMES@"]}]}
  setup: |
    #!/bin/sh
    mkdir -m 0777 -p "$VOL_DIR"
  teardown: |
    #!/bin/sh
    rm -rf "$VOL_DIR"
  helperPod.yaml: |
    {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "helper"}, "spec": {"tolerations": [{"operator": "Exists"}],
     "containers": [{"name": "helper", "image": "localhost/busybox:1", "imagePullPolicy": "Never"}]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: local-path, namespace: kube-system}
spec:
  replicas: 1
  selector: {matchLabels: {app: local-path}}
  template:
    metadata: {labels: {app: local-path}}
    spec:
      serviceAccountName: local-path
      # The suite cuts nodes off from the last: what all depend on stays on the first.
      nodeSelector: {kubernetes.io/hostname: n1}
      tolerations: [{operator: Exists}]
      containers:
      - name: provisioner
        image: localhost/local-path:1
        imagePullPolicy: Never
        args: [start, --config, /etc/config/config.json, --configmap-name, local-path, --service-account-name, local-path]
        env: [{name: POD_NAMESPACE, value: kube-system}]
        volumeMounts: [{name: config, mountPath: /etc/config}]
      volumes: [{name: config, configMap: {name: local-path}}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: coredns, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: coredns}
rules:
- {apiGroups: [""], resources: [services, pods, namespaces], verbs: [list, watch]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: coredns}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: coredns}
subjects: [{kind: ServiceAccount, name: coredns, namespace: kube-system}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns, namespace: kube-system}
data:
  Corefile: |
    .:53 {
      errors
      ready
      kubernetes cluster.local in-addr.arpa ip6.arpa {
        pods insecure
        ttl 5
      }
      cache 5
    }
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: coredns, namespace: kube-system}
spec:
  replicas: 1
  selector: {matchLabels: {app: coredns}}
  template:
    metadata: {labels: {app: coredns}}
    spec:
      serviceAccountName: coredns
      nodeSelector: {kubernetes.io/hostname: n1}
      tolerations: [{operator: Exists}]
      containers:
      - name: coredns
        image: localhost/coredns:1
        imagePullPolicy: Never
        args: [-conf, /etc/coredns/Corefile]
        readinessProbe: {httpGet: {path: /ready, port: 8181}, periodSeconds: 1}
        volumeMounts: [{name: config, mountPath: /etc/coredns}]
      volumes: [{name: config, configMap: {name: coredns}}]
---
apiVersion: v1
kind: Service
metadata: {name: kube-dns, namespace: kube-system}
spec:
  clusterIP: "@DNS@"
  selector: {app: coredns}
  ports: [{name: dns, port: 53, protocol: UDP}, {name: dns-tcp, port: 53, protocol: TCP}]
