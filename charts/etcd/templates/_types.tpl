{{- /*
Gives the values in the section `typed` of accepted-values.yaml their type, or fails with their names. Helm's functions would read
"false" as true, and "60s" or a value without content as 0. It never prints a value, which may be secret.
*/ -}}
{{- define "quorate.etcd.convertTypes" -}}
{{- $problems := list }}
{{- range $path, $rule := .Accepted.typed }}
  {{- $place := dict "section" $.Values "path" $path }}
  {{- include "quorate.etcd.locate" $place }}
  {{- $value := get $place.section $place.key }}
  {{- $text := include "quorate.etcd.text" $value }}
  {{- $type := get $.Accepted.types $rule.type }}
  {{- $isUnused := and (hasPrefix "quorate." $path) (eq (toJson $.Values.quorate.enabled) "false") }}
  {{- if $isUnused }}
  {{- else if and (not $text) $rule.required }}
    {{- $problems = append $problems (printf "%s has no value: set it to %s, or remove it to get the default" $path $type.name) }}
  {{- else if not $text }}
    {{- if hasKey $rule "default" }}{{ $_ := set $place.section $place.key $rule.default }}{{ else }}{{ $_ := unset $place.section $place.key }}{{ end }}
  {{- else if not (and (has (kindOf $value) $type.kinds) (regexMatch ($type.pattern | default "") $text)) }}
    {{- $problems = append $problems (printf "%s must be %s" $path $type.name) }}
  {{- else if eq $rule.type "switch" }}{{ $_ := set $place.section $place.key (eq (lower $text) "true") }}
  {{- else if eq $rule.type "integer" }}{{ $_ := set $place.section $place.key (atoi $text) }}
  {{- else if has "string" $type.kinds }}{{ $_ := set $place.section $place.key $text }}
  {{- end }}
{{- end }}
{{- include "quorate.etcd.failWith" $problems }}
{{- end }}

{{- /* Fails if the list of problems is not empty. */ -}}
{{- define "quorate.etcd.failWith" -}}
{{- with . }}{{ fail (printf "\nThe etcd chart cannot honour these values:\n- %s" (join "\n- " .)) }}{{ end }}
{{- end }}
