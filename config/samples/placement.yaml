# Where members run, what they may use, and how clients outside reach them.
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: db-placed
spec:
  replicas: 3
  image: registry.example.org/quorate-server:0.1.0
  imagePullSecrets:
  - name: registry
  storage:
    size: 32Gi
    storageClassName: fast-local
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 8Gi}
  podTemplate:
    metadata:
      labels: {team: storage}
    spec:
      nodeSelector: {example.org/disk: nvme}
      tolerations:
      - {key: example.org/etcd, operator: Exists, effect: NoSchedule}
      priorityClassName: system-cluster-critical
      # Requires a node for each member, and a spare one for replacements. The default only prefers different nodes.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {quorate.dev/cluster: db-placed, quorate.dev/role: member}
  service:
    client:
      type: LoadBalancer
      annotations: {example.org/load-balancer: internal}
      trafficDistribution: PreferSameZone
