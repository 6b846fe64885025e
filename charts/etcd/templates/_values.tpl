{{- /*
Replaces .Values with a normalized copy, in which old names are translated, values have their types, templates are expanded, and labels
are strings. Every template file includes it first. A parent chart still sees the original values.
*/ -}}
{{- define "quorate.etcd.normalize" -}}
{{- if not (hasKey . "Accepted") }}
  {{- $_ := set . "Accepted" (.Files.Get "accepted-values.yaml" | fromYaml) }}
  {{- $_ = set . "Values" (deepCopy .Values.AsMap) }}
  {{- include "quorate.etcd.translateNames" . }}
  {{- include "quorate.etcd.convertTypes" . }}
  {{- /* This annotation refers to the port of Bitnami's container. */}}
  {{- if kindIs "map" .Values.metrics.podAnnotations }}{{ $_ = unset .Values.metrics.podAnnotations "prometheus.io/port" }}{{ end }}
  {{- if not .Values.pdb.create }}{{ $_ = unset (unset .Values.pdb "minAvailable") "maxUnavailable" }}{{ end }}
  {{- include "quorate.etcd.expandTemplates" . }}
  {{- include "quorate.etcd.translateSelectors" (dict "root" . "value" (list .Values.affinity .Values.topologySpreadConstraints)) }}
{{- end }}
{{- end }}

{{- /* Takes a map with `section` and a dotted `path` below it. Sets `section` to the innermost map, which it creates if necessary, and `key`. */ -}}
{{- define "quorate.etcd.locate" -}}
{{- $keys := splitList "." .path }}
{{- range $key := initial $keys }}
  {{- if not (get $.section $key) }}{{ $_ := set $.section $key dict }}{{ end }}
  {{- if not (kindIs "map" (get $.section $key)) }}{{ fail (printf "%s must be a map, as in %s" $key $.path) }}{{ end }}
  {{- $_ := set $ "section" (get $.section $key) }}
{{- end }}
{{- $_ := set . "key" (last $keys) }}
{{- end }}

{{- define "quorate.etcd.translateNames" -}}
{{- range $path, $rule := .Accepted.renamed }}
  {{- $old := dict "section" $.Values "path" $path }}
  {{- include "quorate.etcd.locate" $old }}
  {{- $value := get $old.section $old.key }}
  {{- $_ := unset $old.section $old.key }}
  {{- with $text := include "quorate.etcd.text" $value }}
    {{- range $rule.to }}
      {{- $new := dict "section" $.Values "path" . }}
      {{- include "quorate.etcd.locate" $new }}
      {{- if not (has (include "quorate.etcd.text" (get $new.section $new.key)) (list "" $text (toJson $rule.default))) }}
        {{- fail (printf "%s is an old name of %s, and their values differ: remove one of them" $path .) }}
      {{- end }}
      {{- $_ := set $new.section $new.key $value }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "quorate.etcd.expandTemplates" -}}
{{- range $path, $type := .Accepted.templated }}
  {{- $place := dict "section" $.Values "path" $path }}
  {{- include "quorate.etcd.locate" $place }}
  {{- with get $place.section $place.key }}
    {{- $text := tpl (kindIs "string" . | ternary . (toYaml .)) $ }}
    {{- $parsed := print "value:" (nindent 2 $text) | fromYaml }}
    {{- $isList := eq $type "list" }}
    {{- if or $parsed.Error (and $parsed.value (not (kindIs (ternary "slice" "map" $isList) $parsed.value))) }}
      {{- fail (printf "%s must be a %s, or a template that expands to one" $path (ternary "list" "map" $isList)) }}
    {{- end }}
    {{- if eq $type "strings" }}{{ include "quorate.etcd.stringify" $parsed.value }}{{ end }}
    {{- $_ := set $place.section $place.key $parsed.value }}
  {{- else }}
    {{- $_ := unset $place.section $place.key }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* Converts the values of a map to strings, and removes those that are null. */ -}}
{{- define "quorate.etcd.stringify" -}}
{{- range $key, $value := . }}
  {{- if kindIs "invalid" $value }}{{ $_ := unset $ $key }}{{ else }}{{ $_ := set $ $key (include "quorate.etcd.text" $value) }}{{ end }}
{{- end }}
{{- end }}

{{- /* Makes each matchLabels below `value` that selects the pods of Bitnami's chart select the members. Takes root and value. */ -}}
{{- define "quorate.etcd.translateSelectors" -}}
{{- $labels := kindIs "map" .value | ternary .value dict | dig "matchLabels" dict | default dict }}
{{- $component := get $labels "app.kubernetes.io/component" }}
{{- if has $component (list "" "etcd") | and (or $component (eq (get $labels "app.kubernetes.io/name") "etcd")) }}
  {{- $_ := set (unset $labels "app.kubernetes.io/component") "app.kubernetes.io/name" "etcd" }}
  {{- if eq (get $labels "app.kubernetes.io/instance") .root.Release.Name }}
    {{- $_ := set $labels "app.kubernetes.io/instance" (include "quorate.etcd.name" .root) }}
  {{- end }}
{{- else if or (kindIs "map" .value) (kindIs "slice" .value) }}
  {{- range .value }}{{ include "quorate.etcd.translateSelectors" (dict "root" $.root "value" .) }}{{ end }}
{{- end }}
{{- end }}
