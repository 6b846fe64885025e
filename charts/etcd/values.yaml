# The values have the names and defaults of Bitnami's etcd chart, except for the last four. Others of its values are listed in
# accepted-values.yaml. Rendering fails for a value that this chart cannot honour.

# The cluster is called <release>-etcd, or <release> if that contains "etcd".
nameOverride: ""
fullnameOverride: ""

# Number of members: 1, 3, 5, 7 or 9. 0 stops all members and keeps their data.
replicaCount: 1

# DNS domain of the Kubernetes cluster. Parent charts build addresses from it.
clusterDomain: cluster.local

# Labels and annotations of the objects of this chart. The labels also go on the members' pods and the client Service.
commonLabels: {}
commonAnnotations: {}

auth:
  rbac:
    # Enable authentication with the user root.
    create: true
    # Stored in the Secret <name>, key etcd-root-password. Empty: generated once. A change rotates the password.
    rootPassword: ""
    # Use the password in this Secret instead.
    existingSecret: ""
    existingSecretPasswordKey: ""
  token:
    # false is the same as type simple.
    enabled: true
    # jwt tokens stay valid when members restart; simple ones do not.
    type: jwt
    ttl: 10m
    privateKey:
      # Secret with the key that signs tokens. Empty: the operator generates one.
      existingSecret: ""
      filename: jwt-token.pem
    # Algorithm for existingSecret: RS256, RS384, RS512 or ES256.
    signMethod: RS256
  client:
    # TLS for clients and among members, with CAs of the operator. The Secret <name>-client has ca.crt. It cannot be changed later.
    secureTransport: false
    # Require client certificates. The Secret <name>-client has one.
    enableAuthentication: false

# periodic (the default) or revision.
autoCompactionMode: ""
# Hours, a duration or a number of revisions. Empty or 0: history is not compacted.
autoCompactionRetention: ""

# debug, info, warn or error.
logLevel: info

# etcd's settings as ETCD_* variables, for example [{name: ETCD_QUOTA_BACKEND_BYTES, value: "4294967296"}].
extraEnvVars: []

persistence:
  enabled: true
  size: 8Gi
  # Empty: global.defaultStorageClass, global.storageClass, or the default class.
  storageClass: ""
  # Install although an earlier installation left volumes with data. The status of the cluster then offers the choices for
  # cluster.bootstrap. Bitnami's chart does not have this value.
  ignoreRetainedVolumes: false

# Requests and limits of each member.
resources: {}

service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  # Only these ports are possible. Parent charts build addresses from them.
  port: 2379
  ports:
    client: 2379
    peer: 2380
  annotations: {}
  headless:
    annotations: {}

podLabels: {}
podAnnotations: {}
# soft prefers different nodes, hard requires them. affinity replaces both.
podAntiAffinityPreset: soft
affinity: {}
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""

pdb:
  create: true

# Limits the peer port to members, and the client port to pods.
networkPolicy:
  enabled: true

metrics:
  # Annotate the pods for Prometheus. Members always serve metrics on port 2381.
  enabled: false
  podMonitor:
    enabled: false
    # Empty: that of the release.
    namespace: ""
    interval: 30s
    scrapeTimeout: ""
    additionalLabels: {}
    relabelings: []
  prometheusRule:
    enabled: false
    namespace: ""
    additionalLabels: {}
    rules: []

# More objects to create. They are rendered as templates.
extraDeploy: []

# A small pod that becomes ready when the cluster does, so that `helm --wait` of Helm 3 waits for the cluster.
readiness:
  enabled: true
  # The operator's image with its tag. With quorate.enabled: false, the pod is created only if this is set.
  image: ""

# Fields of the EtcdCluster's spec (kubectl explain etcdcluster.spec). They are merged over those from the values above.
cluster: {}

# The spec of an EtcdBackup for this cluster, for example {schedule: "0 * * * *", destination: {s3: {...}}}.
# With a schedule, a new installation restores what the destination holds of an earlier one, unless cluster.bootstrap is set.
backup: {}

# An operator for the namespace of the release, with the values of the chart quorate. Disable it if one manages this namespace already.
quorate:
  enabled: true
  watchReleaseNamespace: true
  rbac:
    userRoles: false
