# All values. values.schema.json rejects unknown ones.

# Image of the operator, which is also used for backups and for jobs on the volumes of stopped members.
image:
  repository: localhost/quorate
  # Default: the chart's appVersion.
  tag: dev
  # Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent

# Default image of members with engine quorate (spec.image overrides it).
serverImage:
  repository: localhost/quorate-server
  # Default: the chart's appVersion.
  tag: dev

# Seconds that a cluster must stay healthy with a new default image before more clusters get it.
updateSoakSeconds: 300

# Default image repository of members with engine etcd. The tag is v followed by spec.version.
etcdRepository: registry.k8s.io/etcd

# Pull secrets for the operator's image, for example [{name: registry}].
imagePullSecrets: []

# Number of operator pods. One is the leader, the others are standbys, on other nodes if possible. More than one needs leaderElection.
# Default: 2, or 1 without leaderElection.
replicas: null

# Use a Lease for leader election. Without it, an update stops the old operator before it starts the new one.
leaderElection: true

# Namespaces to manage, for example [team-a, team-b]. Empty: all namespaces, with a ClusterRole. Otherwise the operator gets a Role in
# each of them, and cluster-wide read access to nodes, volumes, storage classes and namespaces only.
watchNamespaces: []

# Add the namespace of the release to watchNamespaces. A parent chart cannot write that name into its values.
watchReleaseNamespace: false

# Other namespaces in which clusters may publish the Secrets of spec.clients, for example [kamaji-system], or ["*"] for all. Whoever
# may edit an EtcdCluster can then create Secrets there. The operator gets access to the Secrets of these namespaces.
clientNamespaces: []

# DNS domain of the Kubernetes cluster. Empty: detected automatically.
clusterDomain: ""

# The proxy through which job pods reach backup stores, e.g. http://proxy.example.org:3128. The URLs must not contain credentials.
proxy:
  httpProxy: ""
  httpsProxy: ""
  # Hosts, domains and CIDRs that are reached directly, separated by commas. The API server and Service domains are added.
  noProxy: ""

# NetworkPolicy for the operator's pods, for a namespace that denies traffic by default. It admits everyone to the
# metrics, and allows connections to DNS, the API server, members and recorders.
networkPolicy:
  enabled: false
  # Egress rules for the API server. Empty: ports 443 and 6443 at any address.
  apiServer: []
  # Further egress rules, for external or adopted clusters and for sidecars, e.g. [{ports: [{port: 2379}]}].
  extraEgress: []

# Resync interval for healthy clusters, in seconds. Changes are reconciled at once.
resyncSeconds: 15

# Scheduled backups wait while this many backups are being taken. 0: no limit.
maxConcurrentBackups: 20

# Log level (error, warn, info, debug or trace), or a filter such as "info,quorate::operator::controller=debug".
logLevel: info

# Requests and limits of the operator.
resources:
  requests:
    cpu: 50m
    memory: 64Mi
  limits:
    memory: 256Mi

# The operator's ServiceAccount. An empty name means that of the release.
serviceAccount:
  create: true
  name: ""
  # For example, for the workload identity of a cloud provider.
  annotations: {}

rbac:
  # Create the roles and their bindings. If false, create those in templates/rbac.yaml yourself.
  create: true
  # Aggregate EtcdCluster and EtcdBackup permissions into the view, edit and admin roles.
  userRoles: true

# Security context of the operator's pods. It has no ids, so that OpenShift can assign them; elsewhere the image's user 65532 applies.
# For members and backups, use spec.podTemplate.spec.securityContext.
podSecurityContext:
  runAsNonRoot: true
  seccompProfile:
    type: RuntimeDefault

# Labels and annotations of the operator's pods.
podLabels: {}
podAnnotations: {}

# Scheduling of the operator's pods. Without podAntiAffinity, they prefer different nodes.
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""

# Read-only status page for all clusters. The operator serves it on loopback in its pod, so only users who may forward ports to the pod
# can open it: kubectl -n NAMESPACE port-forward deployment/NAME 8082, then http://localhost:8082.
statusPage:
  enabled: false
  port: 8082

# PodMonitor for the operator's metrics. This and the next two need the CRDs of the Prometheus operator. Without labels, they get
# those by which the installed Prometheus selects them. `helm template` and Argo CD cannot look these up: set them, for example
# {release: kube-prometheus-stack}.
podMonitor:
  enabled: false
  interval: 30s
  labels: {}

# PodMonitor for the metrics of all members. It sets the labels etcd_cluster and job (etcd/NAMESPACE/CLUSTER).
memberPodMonitor:
  enabled: false
  interval: 30s
  labels: {}

# Alert rules for leader changes, slow disks and networks, quota, certificates, backups, alarms and quorum.
prometheusRule:
  enabled: false
  # URL of a copy of this repository, or of the manual's site. Each alert then gets the annotation runbook_url.
  runbookBaseURL: ""
  # .html for the site.
  runbookExtension: .md
  # Settings by alert name: enabled, for, threshold, severity, labels and expr. For example: {EtcdWalFsyncSlow: {threshold: 0.05}}
  rules: {}
  labels: {}

# ConfigMap with a Grafana dashboard. Grafana's sidecar finds it by its labels.
dashboard:
  enabled: false
  labels:
    grafana_dashboard: "1"
