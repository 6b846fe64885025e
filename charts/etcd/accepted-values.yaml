# The values that templates/_validate.tpl accepts. Any other value fails unless it is empty, or part of a section with `enabled: false`.
# A name covers everything below it.

# Values that the templates use.
used:
- affinity
- auth.client.enableAuthentication
- auth.client.secureTransport
- auth.peer.secureTransport
- auth.rbac.create
- auth.rbac.enabled
- auth.rbac.existingSecret
- auth.rbac.existingSecretPasswordKey
- auth.rbac.rootPassword
- auth.token.enabled
- auth.token.privateKey.existingSecret
- auth.token.privateKey.filename
- auth.token.signMethod
- auth.token.ttl
- autoCompactionRetention
- backup
- cluster
- clusterDomain
- commonAnnotations
- commonLabels
- containerSecurityContext.enabled
- containerSecurityContext.runAsGroup
- containerSecurityContext.runAsUser
- defrag.cronjob.schedule
- defrag.enabled
- extraDeploy
- extraEnvVars
- fullnameOverride
- global
- image.pullPolicy
- image.pullSecrets
- image.repository
- metrics.enabled
- metrics.podAnnotations
- metrics.podMonitor.additionalLabels
- metrics.podMonitor.enabled
- metrics.podMonitor.interval
- metrics.podMonitor.namespace
- metrics.podMonitor.relabelings
- metrics.podMonitor.scrapeTimeout
- metrics.prometheusRule.additionalLabels
- metrics.prometheusRule.enabled
- metrics.prometheusRule.namespace
- metrics.prometheusRule.rules
- nameOverride
- networkPolicy.enabled
- nodeSelector
- pdb.create
- persistence.ignoreRetainedVolumes
- persistence.size
- persistence.storageClass
- podAnnotations
- podLabels
- podSecurityContext.enabled
- podSecurityContext.fsGroup
- priorityClassName
- quorate
- readiness.enabled
- readiness.image
- resources
- runtimeClassName
- service.annotations
- service.headless.annotations
- startFromSnapshot.enabled
- startFromSnapshot.existingClaim
- startFromSnapshot.snapshotFilename
- terminationGracePeriodSeconds
- tolerations
- topologySpreadConstraints

# Values of Bitnami's chart before version 6, with their current names and the default of those.
renamed:
  pdb.enabled: {to: [pdb.create], default: true}
  securityContext.enabled: {to: [podSecurityContext.enabled, containerSecurityContext.enabled]}
  securityContext.fsGroup: {to: [podSecurityContext.fsGroup]}
  securityContext.runAsNonRoot: {to: [containerSecurityContext.runAsNonRoot]}
  securityContext.runAsUser: {to: [containerSecurityContext.runAsUser]}
  statefulset.replicaCount: {to: [replicaCount], default: 1}
  statefulset.updateStrategy: {to: [updateStrategy.type]}

# The types of `typed` and `variables`: the kinds of YAML values that they accept, and a pattern for their text.
types:
  duration: {name: a duration such as 30s, kinds: [string], pattern: '^([0-9.]+(ms|s|m|h|d|w|y))+$'}
  integer: {name: a whole number without a unit or separators, kinds: [string, float64, int64, int], pattern: '^[0-9]{1,18}$'}
  list: {name: a list, kinds: [slice]}
  map: {name: a map, kinds: [map]}
  password: {name: a string in quotes, kinds: [string, float64, int64, int]}
  retention: {name: a number or a duration such as 30m, kinds: [string, float64, int64, int], pattern: '^([0-9]+|([0-9.]+(ms|s|m|h))+)$'}
  scalar: {name: a string or a number, kinds: [string, float64, int64, int, bool]}
  size: {name: a size such as 8Gi, kinds: [string, float64, int64, int], pattern: '^[0-9]+([.][0-9]+)?([kMGTP]|[KMGTP]i)?$'}
  string: {name: a string, kinds: [string]}
  switch: {name: true or false, kinds: [string, bool], pattern: '^(?i)(true|false)$'}

# Values with a type. One that is null or empty gets its default. It is an error instead if the value is `required`, because a release
# that is upgraded with the default could lose members, data or protection.
typed:
  auth.client.enableAuthentication: {type: switch, default: false}
  auth.client.secureTransport: {type: switch, default: false}
  auth.peer.secureTransport: {type: switch}
  auth.rbac.create: {type: switch, required: true}
  auth.rbac.enabled: {type: switch}
  auth.rbac.existingSecret: {type: string}
  auth.rbac.existingSecretPasswordKey: {type: string}
  auth.rbac.rootPassword: {type: password}
  auth.token.enabled: {type: switch, required: true}
  auth.token.privateKey.existingSecret: {type: string}
  auth.token.privateKey.filename: {type: string, default: jwt-token.pem}
  auth.token.signMethod: {type: string, default: RS256}
  auth.token.ttl: {type: duration, default: 10m}
  auth.token.type: {type: string, default: jwt}
  autoCompactionRetention: {type: retention}
  backup: {type: map}
  cluster: {type: map}
  clusterDomain: {type: string, default: cluster.local}
  containerSecurityContext.enabled: {type: switch}
  containerSecurityContext.runAsGroup: {type: integer}
  containerSecurityContext.runAsUser: {type: integer}
  defrag.cronjob.schedule: {type: string}
  defrag.enabled: {type: switch}
  extraDeploy: {type: list}
  fullnameOverride: {type: string}
  global.defaultStorageClass: {type: string}
  global.imagePullSecrets: {type: list}
  global.storageClass: {type: string}
  image.pullPolicy: {type: string}
  image.pullSecrets: {type: list}
  image.repository: {type: string}
  logLevel: {type: string, default: info}
  metrics.enabled: {type: switch}
  metrics.podMonitor.enabled: {type: switch}
  metrics.podMonitor.interval: {type: duration}
  metrics.podMonitor.namespace: {type: string}
  metrics.podMonitor.scrapeTimeout: {type: duration}
  metrics.prometheusRule.enabled: {type: switch}
  metrics.prometheusRule.namespace: {type: string}
  nameOverride: {type: string}
  networkPolicy.enabled: {type: switch, required: true}
  pdb.create: {type: switch, required: true}
  persistence.ignoreRetainedVolumes: {type: switch}
  persistence.size: {type: size, required: true}
  persistence.storageClass: {type: string}
  podAntiAffinityPreset: {type: string, default: soft}
  podSecurityContext.enabled: {type: switch}
  podSecurityContext.fsGroup: {type: integer}
  priorityClassName: {type: string}
  quorate.enabled: {type: switch, required: true}
  quorate.watchReleaseNamespace: {type: switch, required: true}
  readiness: {type: map}
  readiness.enabled: {type: switch, default: true}
  readiness.image: {type: string}
  replicaCount: {type: integer, required: true}
  runtimeClassName: {type: string}
  service.type: {type: string, default: ClusterIP}
  startFromSnapshot.enabled: {type: switch}
  startFromSnapshot.existingClaim: {type: string}
  startFromSnapshot.snapshotFilename: {type: string}
  terminationGracePeriodSeconds: {type: integer}

# The types of the variables in extraEnvVars that the chart converts.
variables:
  auto-compaction-retention: retention
  election-timeout: integer
  heartbeat-interval: integer
  max-concurrent-streams: integer
  max-request-bytes: size
  quota-backend-bytes: size
  snapshot-count: integer

# Values that may contain templates, or be a string that expands to YAML, with their types. `strings` is a map of strings.
templated:
  affinity: map
  commonAnnotations: strings
  commonLabels: strings
  extraEnvVars: list
  metrics.podAnnotations: strings
  metrics.podMonitor.additionalLabels: strings
  metrics.podMonitor.relabelings: list
  metrics.prometheusRule.additionalLabels: strings
  nodeSelector: strings
  podAnnotations: strings
  podLabels: strings
  resources: map
  service.annotations: strings
  service.headless.annotations: strings
  tolerations: list
  topologySpreadConstraints: list
  updateStrategy: map

# The CPU and memory for each resourcesPreset. The value resources takes precedence.
resourcesPresets:
  nano: {requests: {cpu: 100m, memory: 128Mi}, limits: {cpu: 150m, memory: 192Mi}}
  micro: {requests: {cpu: 250m, memory: 256Mi}, limits: {cpu: 375m, memory: 384Mi}}
  small: {requests: {cpu: 500m, memory: 512Mi}, limits: {cpu: 750m, memory: 768Mi}}
  medium: {requests: {cpu: 500m, memory: 1Gi}, limits: {cpu: 750m, memory: 1536Mi}}
  large: {requests: {cpu: 1, memory: 2Gi}, limits: {cpu: 1500m, memory: 3Gi}}
  xlarge: {requests: {cpu: 1, memory: 3Gi}, limits: {cpu: 3, memory: 6Gi}}
  2xlarge: {requests: {cpu: 1, memory: 3Gi}, limits: {cpu: 6, memory: 12Gi}}

# Values without an effect here. The notes of a release list those that are set.
ignored:
# Parent charts keep these beside the values of their subchart.
- auth.tls
- enabled
- host
- name
- password
- prefix
- timeout
- user
# They belong to Bitnami's image and scripts. The operator does their work.
- allowNoneAuthentication
- auth.client.caFilename
- auth.client.certFilename
- auth.client.certKeyFilename
- auth.client.useAutoTLS
- auth.peer.caFilename
- auth.peer.certFilename
- auth.peer.certKeyFilename
- auth.peer.enableAuthentication
- auth.peer.useAutoTLS
- auth.rbac.allowNoneAuthentication
- containerPorts.metrics
- defrag.cronjob.concurrencyPolicy
- defrag.cronjob.containerSecurityContext
- defrag.cronjob.failedJobsHistoryLimit
- defrag.cronjob.podSecurityContext
- defrag.cronjob.resourcesPreset
- defrag.cronjob.restartPolicy
- defrag.cronjob.successfulJobsHistoryLimit
- etcd.initialClusterState
- image.debug
- image.digest
- image.registry
- image.tag
- initialClusterState
- initialClusterToken
- kubeVersion
- livenessProbe
- maxProcs
- metrics.useSeparateEndpoint
- podManagementPolicy
- podSecurityContext.fsGroupChangePolicy
- preUpgradeJob
- readinessProbe
- removeMemberOnContainerTermination
- service.ports.metrics
- serviceAccount.automountServiceAccountToken
- serviceAccount.create
- startupProbe
- statefulset.podManagementPolicy
- usePasswordFiles
- volumePermissions

# Values of which only some settings are possible.
limited:
  auth.token.type: {to: [jwt, simple]}
  autoCompactionMode: {to: [periodic, revision]}
  containerPorts.client: {to: [2379]}
  containerPorts.peer: {to: [2380]}
  containerSecurityContext.allowPrivilegeEscalation: {to: [false]}
  containerSecurityContext.capabilities.drop: {to: [[ALL]]}
  containerSecurityContext.privileged: {to: [false]}
  containerSecurityContext.readOnlyRootFilesystem: {to: [true]}
  containerSecurityContext.runAsNonRoot: {to: [true]}
  containerSecurityContext.seccompProfile.type: {to: [RuntimeDefault]}
  logLevel: {to: [debug, info, warn, error]}
  metrics.podMonitor.scheme: {to: [http]}
  networkPolicy.allowExternal:
    to: [true]
    hint: set cluster.networkPolicy.clientSelectors instead; [] admits only the pods of this namespace
  networkPolicy.allowExternalEgress: {to: [true], hint: set cluster.networkPolicy.egress.enabled instead}
  pdb.minAvailable: {to: [51%], hint: the operator derives the budget from the quorum}
  persistence.accessMode: {to: [ReadWriteOnce]}
  persistence.accessModes: {to: [[ReadWriteOnce]]}
  persistence.enabled: {to: [true], hint: a member without a volume loses its identity with every restart}
  podAntiAffinityPreset: {to: [soft, hard]}
  replicaCount: {to: [0, 1, 3, 5, 7, 9], hint: an even number raises the quorum without tolerating another failure}
  resourcesPreset: {to: [none, nano, micro, small, medium, large, xlarge, 2xlarge], hint: set resources instead}
  service.dnsBase: {to: [svc.cluster.local], hint: set clusterDomain instead}
  service.enabled: {to: [true]}
  service.externalTrafficPolicy: {to: [Cluster]}
  service.peerPort: {to: [2380]}
  service.port: {to: [2379]}
  service.ports.client: {to: [2379]}
  service.ports.peer: {to: [2380]}
  service.sessionAffinity: {to: [None]}
  service.type: {to: [ClusterIP, NodePort, LoadBalancer]}
  updateStrategy.type: {to: [RollingUpdate, OnDelete]}

# What to set instead of a value that is not accepted.
hints:
  args: set etcd's flags in cluster.extraArgs
  auth.client.existingSecret: use cluster.tls.client.secretRef or cluster.tls.client.certManager
  auth.enabled: set auth.rbac.create
  auth.peer.existingSecret: use cluster.tls.peer.secretRef or cluster.tls.peer.certManager
  configuration: set etcd's flags in cluster.options and cluster.extraArgs
  disasterRecovery: set backup, and cluster.recovery
  envVarsConfigMap: list the variables in extraEnvVars
  existingConfigmap: set etcd's flags in cluster.options and cluster.extraArgs
  extraEnvVarsCM: list the variables in extraEnvVars
  extraEnvVarsSecret: list the variables in extraEnvVars
  metrics.serviceMonitor: set metrics.podMonitor
  nodeAffinityPreset: set affinity or nodeSelector
  persistentVolumeClaimRetentionPolicy: set cluster.deletionPolicy and cluster.storage.reclaimPolicy
  podAffinityPreset: set affinity
  serviceAccount: set cluster.podTemplate.spec.serviceAccountName

# The variables of extraEnvVars that become flags. Those that become spec.options are in templates/_spec.tpl.
flags:
- auth-token-ttl
- backend-batch-interval
- backend-batch-limit
- bcrypt-cost
- cipher-suites
- cors
- enable-grpc-gateway
- enable-pprof
- grpc-keepalive-interval
- grpc-keepalive-min-time
- grpc-keepalive-timeout
- host-whitelist
- log-format
- max-txn-ops
- max-wals
- pre-vote
- tls-max-version
- tls-min-version
- warning-apply-duration
- watch-progress-notify-interval
