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
- persistence.size
- persistence.storageClass
- podAnnotations
- podLabels
- podSecurityContext.enabled
- podSecurityContext.fsGroup
- priorityClassName
- quorate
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

# Values without an effect here.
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
- serviceAccount.create
- startupProbe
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
  networkPolicy.allowExternalEgress: {to: [true], hint: limit egress with a NetworkPolicy in extraDeploy}
  pdb.minAvailable: {to: [51%], hint: the operator derives the budget from the quorum}
  persistence.accessMode: {to: [ReadWriteOnce]}
  persistence.accessModes: {to: [[ReadWriteOnce]]}
  persistence.enabled: {to: [true], hint: a member without a volume loses its identity with every restart}
  podAntiAffinityPreset: {to: [soft, hard]}
  replicaCount: {to: [0, 1, 3, 5, 7, 9], hint: an even number raises the quorum without tolerating another failure}
  resourcesPreset: {to: [none], hint: set resources instead}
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
  auth.peer.existingSecret: use cluster.tls.peer.secretRef or cluster.tls.peer.certManager
  configuration: set etcd's flags in cluster.options and cluster.extraArgs
  disasterRecovery: set backup, and cluster.recovery
  existingConfigmap: set etcd's flags in cluster.options and cluster.extraArgs
  extraEnvVarsCM: list the variables in extraEnvVars
  extraEnvVarsSecret: list the variables in extraEnvVars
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
