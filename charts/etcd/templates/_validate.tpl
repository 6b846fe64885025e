{{- /* Fails with a list of all values that the chart cannot honour. */ -}}
{{- define "quorate.etcd.validate" -}}
{{- $accepted := .Accepted }}
{{- $state := dict "accepted" $accepted "free" (concat $accepted.used $accepted.ignored) "problems" list }}
{{- include "quorate.etcd.validateSection" (dict "state" $state "prefix" "" "values" (omit .Values "Chart")) }}
{{- $problems := concat $state.problems (include "quorate.etcd.otherProblems" . | splitList "\n" | compact) }}
{{- include "quorate.etcd.failWith" $problems }}
{{- end }}

{{- /* Checks a map of values against accepted-values.yaml, and adds to state.problems. It never prints a value that may be secret. */ -}}
{{- define "quorate.etcd.validateSection" -}}
{{- $state := .state }}
{{- $prefix := .prefix }}
{{- $known := concat $state.free (keys $state.accepted.limited) }}
{{- range $key, $value := .values }}
  {{- $path := print $prefix $key }}
  {{- $limit := get $state.accepted.limited $path }}
  {{- $isSection := and (kindIs "map" $value) (contains (printf " %s." $path) (print " " (join " " $known))) }}
  {{- $isDisabled := and (kindIs "map" $value) (eq (toJson (get $value "enabled")) "false") }}
  {{- /* Only some sections have a switch. In auth.rbac, `create` overrides it. */}}
  {{- $hasSwitch := or (not $isSection) (and (has (print $path ".enabled") $state.free) (ne $path "auth.rbac")) }}
  {{- $problem := "" }}
  {{- if has $path $state.free }}
  {{- else if $limit }}
    {{- $choices := list }}
    {{- range $limit.to }}{{ $choices = append $choices (include "quorate.etcd.text" .) }}{{ end }}
    {{- $text := include "quorate.etcd.text" $value }}
    {{- if and $text (not (has $text $choices)) }}
      {{- $problem = printf "%s cannot be %s, only %s" $path $text (join ", " $choices) }}
      {{- with $limit.hint }}{{ $problem = printf "%s: %s" $problem . }}{{ end }}
    {{- end }}
  {{- else if and $isDisabled $hasSwitch }}
  {{- else if $isSection }}
    {{- include "quorate.etcd.validateSection" (dict "state" $state "prefix" (print $path ".") "values" $value) }}
  {{- else if or (eq $key "enabled") (and $value (or (not (kindIs "map" $value)) (values $value | compact))) }}
    {{- $hint := get $state.accepted.hints $path | default (get $state.accepted.hints (trimSuffix "." $prefix)) }}
    {{- $problem = printf "%s is not supported: %s" $path ($hint | default "remove it; the value cluster sets any field of the EtcdCluster") }}
  {{- end }}
  {{- with $problem }}{{ $_ := set $state "problems" (append $state.problems .) }}{{ end }}
{{- end }}
{{- end }}

{{- /* One line for each problem that involves several values, or the objects in the namespace. */ -}}
{{- define "quorate.etcd.otherProblems" -}}
{{- $values := .Values }}
{{- $name := include "quorate.etcd.name" . }}
{{- if or (gt (len $name) 40) (not (regexMatch "^[a-z]([-a-z0-9]*[a-z0-9])?$" $name)) }}
the name {{ $name }} must start with a letter and have at most 40 characters of a-z, 0-9 and -: set fullnameOverride
{{- end }}
{{- $repository := dig "image" "repository" "" $values }}
{{- if and $repository (not (regexMatch "(^|/)(bitnami[a-z]*|milvusdb)/etcd$" $repository)) }}
image.repository {{ $repository }} would not be used: remove it, and set cluster.image (with cluster.engine and cluster.version for upstream etcd)
{{- end }}
{{- $registry := dig "global" "imageRegistry" "" $values }}
{{- if and $registry $values.quorate.enabled }}
  {{- range list "image" "serverImage" }}
  {{- if not (hasPrefix (print $registry "/") (get $values.quorate .).repository) }}
global.imageRegistry does not apply to the operator: set quorate.{{ . }}.repository to its copy in {{ $registry }}
  {{- end }}
  {{- end }}
{{- end }}
{{- /* An existing release may have been installed with these values. It has authentication, and keeps it. */}}
{{- if and .Release.IsInstall $values.auth.rbac.create (eq (toJson $values.auth.rbac.enabled) "false") }}
auth.rbac.enabled: false disables authentication only in old versions of Bitnami's chart: also set auth.rbac.create: false, or set auth.rbac.enabled: true to keep authentication
{{- end }}
{{- if and (dig "peer" "secureTransport" false $values.auth) (not $values.auth.client.secureTransport) }}
auth.peer.secureTransport needs auth.client.secureTransport: TLS applies to both sides or to neither
{{- end }}
{{- if and $values.auth.client.enableAuthentication (not $values.auth.client.secureTransport) }}
auth.client.enableAuthentication needs auth.client.secureTransport: set both
{{- end }}
{{- if eq (include "quorate.etcd.storageClass" .) "-" }}
persistence.storageClass and its global defaults cannot be "-": name a storage class, because members get new volumes when they are replaced
{{- end }}
{{- if and (not (hasKey ($values.cluster | default dict) "bootstrap")) (not (dig "startFromSnapshot" "enabled" false $values)) }}
  {{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $volume := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name) }}
  {{- if or $set $volume }}
an etcd called {{ $name }} has a StatefulSet or volumes in this namespace, and this chart would start empty in its place: adopt or restore it with cluster.bootstrap (see the chart's README), or delete them
  {{- end }}
  {{- with and (not $values.persistence.ignoreRetainedVolumes) (include "quorate.etcd.retainedVolumes" . | fromJsonArray) }}
an earlier installation left its data in the volumes {{ join ", " . }}: {{ if dig "schedule" "" (default dict $values.backup) }}to restore its latest backup, add --set persistence.ignoreRetainedVolumes=true; {{ end }}to restore the data of a volume, add --set-json 'cluster.bootstrap.restore={"source":{"pvc":{"claimName":"{{ first . }}","subPath":"data/member/snap/db"}},"skipHashCheck":true}'; to skip this check, delete the volumes or set persistence.ignoreRetainedVolumes=true. Beside the volumes, the cluster does not start empty until you set cluster.bootstrap to the line in its status
  {{- end }}
{{- end }}
{{- end }}

{{- /* The claims with data of a deleted cluster of this name as a JSON list, the last in use first. It is empty while the cluster exists. */ -}}
{{- define "quorate.etcd.retainedVolumes" -}}
{{- $name := include "quorate.etcd.name" . }}
{{- $byAge := dict }}
{{- if not (and (.Capabilities.APIVersions.Has "quorate.dev/v1alpha1") (lookup "quorate.dev/v1alpha1" "EtcdCluster" .Release.Namespace $name)) }}
  {{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
    {{- $state := dig "annotations" "quorate.dev/volume" "{}" .metadata | fromJson }}
    {{- $hasData := and $state.wrote (not (or $state.lost $state.retired .metadata.deletionTimestamp)) }}
    {{- if and $hasData (eq (dig "labels" "quorate.dev/cluster" "" .metadata) $name) }}
      {{- $created := toDate "2006-01-02T15:04:05Z07:00" .metadata.creationTimestamp | unixEpoch | mul 1000 }}
      {{- $_ := set $byAge (printf "%020d%s" (max $created (int64 $state.stopped)) .metadata.name) .metadata.name }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $names := list }}
{{- range $byAge }}{{ $names = prepend $names . }}{{ end }}
{{- toJson $names }}
{{- end }}
