{{- /* The spec of the EtcdCluster, as YAML. */ -}}
{{- define "quorate.etcd.mergedSpec" -}}
{{- $spec := include "quorate.etcd.spec" . | fromYaml }}
{{- with $spec.Error }}{{ fail (print "the values do not form an EtcdCluster: " .) }}{{ end }}
{{- if and (kindIs "map" .Values.backup) (hasKey .Values.backup "schedule") (not .Values.backup.schedule) }}
  {{- include "quorate.etcd.failWith" (list "backup.schedule has no value, which would end the backups and the automatic restore: give it one, or remove the key") }}
{{- end }}
{{- /* A null removes a field. For these, it is more likely a key whose content was commented out. */}}
{{- range $key, $value := .Values.cluster }}
  {{- if and (kindIs "invalid" $value) (or (eq $key "bootstrap") (and (hasKey $spec $key) (has $key (list "auth" "options" "replicas" "storage")))) }}
    {{- include "quorate.etcd.failWith" (list (printf "cluster.%s has no value, which would remove the chart's setting: give it one, or remove the key" $key)) }}
  {{- end }}
{{- end }}
{{- include "quorate.etcd.merge" (dict "into" $spec "from" .Values.cluster) }}
{{- /* A pod accepts `cpu: 0.5`, but a quantity in a custom resource must be an integer or a string. */}}
{{- range pick ($spec.resources | default dict) "requests" "limits" }}{{ include "quorate.etcd.stringify" (. | default dict) }}{{ end }}
{{- toYaml $spec }}
{{- end }}

{{- /* The spec of the EtcdCluster, before the value `cluster` is merged over it. */ -}}
{{- define "quorate.etcd.spec" -}}
{{- $values := .Values }}
{{- $global := $values.global | default dict -}}
replicas: {{ $values.replicaCount }}
{{- if ne $values.clusterDomain "cluster.local" }}
clusterDomain: {{ $values.clusterDomain | quote }}
{{- end }}
{{- with dig "image" "pullPolicy" "" $values }}
imagePullPolicy: {{ . }}
{{- end }}
{{- with concat ($global.imagePullSecrets | default list) (dig "image" "pullSecrets" list $values | default list) | uniq }}
imagePullSecrets:
{{- range . }}
- {{ kindIs "map" . | ternary . (dict "name" .) | toJson }}
{{- end }}
{{- end }}
storage:
  size: {{ $values.persistence.size | quote }}
  {{- with include "quorate.etcd.storageClass" . }}
  storageClassName: {{ . | quote }}
  {{- end }}
{{- if $values.auth.client.secureTransport }}
tls: {client: {clientCertAuth: {{ $values.auth.client.enableAuthentication }}}}
{{- else }}
tls: {insecure: true}
{{- end }}
{{- if include "quorate.etcd.hasPassword" . }}
auth: {{- include "quorate.etcd.auth" . | nindent 2 }}
{{- end }}
{{ include "quorate.etcd.options" . }}
{{- with $values.resources | default (get .Accepted.resourcesPresets (toString $values.resourcesPreset)) }}
resources: {{ toJson . }}
{{- end }}
{{- with include "quorate.etcd.podTemplate" . | trim }}
podTemplate: {{- . | nindent 2 }}
{{- end }}
service:
  client:
    type: {{ $values.service.type }}
    ordinalNames: true
    {{- with $values.service.annotations }}
    annotations: {{ toJson . }}
    {{- end }}
    {{- with $values.commonLabels }}
    labels: {{ toJson . }}
    {{- end }}
podDisruptionBudget: {enabled: {{ $values.pdb.create }}}
{{- if $values.networkPolicy.enabled }}
networkPolicy: {enabled: true, clientSelectors: [{namespaceSelector: {}}]}
{{- else }}
networkPolicy: {enabled: false}
{{- end }}
{{- if eq (dig "updateStrategy" "type" "" $values) "OnDelete" }}
updateStrategy: {type: OnDelete}
{{- end }}
{{- if dig "defrag" "enabled" false $values }}
maintenance: {defrag: {schedule: {{ dig "defrag" "cronjob" "schedule" "@daily" $values | quote }}, rule: {all: true}}}
{{- end }}
{{- if dig "startFromSnapshot" "enabled" false $values }}
bootstrap:
  restore:
    source:
      pvc:
        claimName: {{ tpl (required "startFromSnapshot.existingClaim must name the volume with the snapshot" $values.startFromSnapshot.existingClaim) . | quote }}
        subPath: {{ required "startFromSnapshot.snapshotFilename must name the snapshot" $values.startFromSnapshot.snapshotFilename | quote }}
{{- else if and (dig "schedule" "" ($values.backup | default dict)) (not (hasKey ($values.cluster | default dict) "bootstrap")) }}
bootstrap:
  restore: {backupRef: {name: {{ include "quorate.etcd.name" . | quote }}}, optional: true}
{{- end }}
{{- end }}

{{- /* A cluster's class cannot change, so this order must stay, although Bitnami's chart prefers global.storageClass. */ -}}
{{- define "quorate.etcd.storageClass" -}}
{{ coalesce .Values.persistence.storageClass .Values.global.defaultStorageClass .Values.global.storageClass "" | default "" }}
{{- end }}

{{- define "quorate.etcd.storageClassWarning" -}}
{{- $used := include "quorate.etcd.storageClass" . }}
{{- $other := .Values.global.storageClass }}
{{- if and $other (ne $other $used) (not (dig "storage" "storageClassName" "" (.Values.cluster | default dict))) -}}
WARNING: the volumes use the storage class {{ $used }}. Bitnami's chart would use {{ $other }} from global.storageClass. To use that in a new release, set it in persistence.storageClass.
{{- end }}
{{- end }}

{{- define "quorate.etcd.auth" -}}
{{- $token := .Values.auth.token -}}
enabled: true
rootPasswordSecretRef: {{- include "quorate.etcd.passwordRef" . | nindent 2 }}
token:
{{- if and $token.enabled (ne $token.type "simple") }}
  type: JWT
  ttl: {{ $token.ttl | quote }}
  {{- with $token.privateKey.existingSecret }}
  keySecretRef: {name: {{ tpl . $ | quote }}, key: {{ $token.privateKey.filename | quote }}}
  signMethod: {{ $token.signMethod }}
  {{- end }}
{{- else }}
  type: Simple
{{- end }}
{{- end }}

{{- /* options and extraArgs. As in a container, a variable in extraEnvVars overrides the value for the same setting. */ -}}
{{- define "quorate.etcd.options" -}}
{{- $settings := dict
  "log-level" .Values.logLevel
  "auto-compaction-mode" .Values.autoCompactionMode
  "auto-compaction-retention" (include "quorate.etcd.text" .Values.autoCompactionRetention) }}
{{- range .Values.extraEnvVars }}
  {{- if not (and (kindIs "map" .) (kindIs "string" .name)) }}{{ fail "extraEnvVars: each entry must have a name and a value" }}{{ end }}
  {{- if or (not (hasPrefix "ETCD_" .name)) .valueFrom }}
    {{- fail (printf "extraEnvVars: %s is not supported: members take only ETCD_* variables with a value" .name) }}
  {{- end }}
  {{- $flag := trimPrefix "ETCD_" .name | lower | replace "_" "-" }}
  {{- $text := include "quorate.etcd.text" .value }}
  {{- $type := get $.Accepted.types (get $.Accepted.variables $flag | default "scalar") }}
  {{- if and $text (not (and (has (kindOf .value) $type.kinds) (regexMatch ($type.pattern | default "") $text))) }}
    {{- fail (printf "extraEnvVars: %s must be %s" .name $type.name) }}
  {{- end }}
  {{- /* etcd ignores a variable that is empty. */}}
  {{- if $text }}{{ $_ := set $settings $flag $text }}{{ else }}{{ $_ := unset $settings $flag }}{{ end }}
{{- end }}
{{- $mode := get $settings "auto-compaction-mode" | default "periodic" }}
{{- $retention := get $settings "auto-compaction-retention" }}
{{- $options := dict "autoCompactionMode" "off" }}
{{- if not (has $retention (list "" "0")) }}
  {{- $isHours := and (eq $mode "periodic") (regexMatch "^[0-9]+$" $retention) }}
  {{- $options = dict "autoCompactionMode" $mode "autoCompactionRetention" (print $retention (ternary "h" "" $isHours)) }}
{{- end }}
{{- $texts := dict "log-level" "logLevel" "metrics" "metrics" "quota-backend-bytes" "quotaBackendBytes" "max-request-bytes" "maxRequestBytes" }}
{{- $numbers := dict "snapshot-count" "snapshotCount" "max-concurrent-streams" "maxConcurrentStreams" }}
{{- $milliseconds := dict "heartbeat-interval" "heartbeatInterval" "election-timeout" "electionTimeout" }}
{{- $flags := .Accepted.flags }}
{{- $args := dict }}
{{- range $flag, $value := omit $settings "auto-compaction-mode" "auto-compaction-retention" }}
  {{- if hasKey $texts $flag }}{{ $_ := set $options (get $texts $flag) $value }}
  {{- else if hasKey $numbers $flag }}{{ $_ := set $options (get $numbers $flag) (atoi $value) }}
  {{- else if hasKey $milliseconds $flag }}{{ $_ := set $options (get $milliseconds $flag) (print $value "ms") }}
  {{- else if has $flag $flags }}{{ $_ := set $args $flag $value }}
  {{- else }}
    {{- fail (printf "extraEnvVars: ETCD_%s is not supported: remove it, or set it in cluster.extraArgs if it is a flag of etcd that the operator does not set" (upper $flag | replace "-" "_")) }}
  {{- end }}
{{- end -}}
options: {{ toJson $options }}
{{- with $args }}
extraArgs: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "quorate.etcd.podTemplate" -}}
{{- $values := .Values }}
{{- $annotations := $values.podAnnotations | default dict }}
{{- if $values.metrics.enabled }}
  {{- $annotations = merge (dict) $annotations (dict "prometheus.io/port" "2381") ($values.metrics.podAnnotations | default dict) (dict "prometheus.io/scrape" "true") }}
{{- end }}
{{- $labels := merge (dict) ($values.podLabels | default dict) ($values.commonLabels | default dict) }}
{{- $affinity := $values.affinity }}
{{- if and (not $affinity) (eq $values.podAntiAffinityPreset "hard") }}
  {{- $members := dict "quorate.dev/cluster" (include "quorate.etcd.name" .) "quorate.dev/role" "member" }}
  {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $members) }}
  {{- $affinity = dict "podAntiAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $term)) }}
{{- end }}
{{- $spec := pick $values "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" "runtimeClassName" }}
{{- $_ := set $spec "affinity" $affinity }}
{{- $_ = set $spec "terminationGracePeriodSeconds" $values.terminationGracePeriodSeconds }}
{{- $_ = set $spec "securityContext" (include "quorate.etcd.securityContext" . | fromYaml) }}
{{- range $section, $fields := dict "metadata" (dict "labels" $labels "annotations" $annotations) "spec" $spec }}
  {{- $set := dict }}
  {{- range $field, $value := $fields }}{{ if or $value (kindIs "int" $value) }}{{ $_ := set $set $field $value }}{{ end }}{{ end }}
  {{- with $set }}
{{ $section }}: {{ toJson . }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* The pods' security context, if the values name ids. Otherwise the operator chooses it. */ -}}
{{- define "quorate.etcd.securityContext" -}}
{{- $ids := dict }}
{{- range $section, $fields := dict "podSecurityContext" (list "fsGroup") "containerSecurityContext" (list "runAsUser" "runAsGroup") }}
  {{- $context := get $.Values $section | default dict }}
  {{- if dig "enabled" true $context }}
    {{- range $field := $fields }}{{ with get $context $field }}{{ $_ := set $ids $field (int64 .) }}{{ end }}{{ end }}
  {{- end }}
{{- end }}
{{- with $ids }}
{{- $id := coalesce .runAsUser .fsGroup .runAsGroup }}
{{- $rest := dict "runAsUser" $id "runAsGroup" $id "fsGroup" $id "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" }}
{{- merge . $rest (dict "seccompProfile" (dict "type" "RuntimeDefault")) | toYaml }}
{{- end }}
{{- end }}

{{- /* Merges the map `from` into the map `into`. Unlike Helm's functions, it lets false, 0 and empty lists win. */ -}}
{{- define "quorate.etcd.merge" -}}
{{- $into := .into }}
{{- range $key, $value := .from }}
  {{- if and (kindIs "map" $value) (kindIs "map" (get $into $key)) }}
    {{- include "quorate.etcd.merge" (dict "into" (get $into $key) "from" $value) }}
  {{- else if kindIs "invalid" $value }}{{ $_ := unset $into $key }}
  {{- else }}{{ $_ := set $into $key $value }}
  {{- end }}
{{- end }}
{{- end }}
