{{- /*
Applies podSpec and containerSpec to a pod's spec: first those of allPods, and then the pod's own.
The arguments are the root context, the values that hold the pod's two maps, and the spec as YAML.
*/}}
{{- define "wheelsched.customized" -}}
{{- $text := index . 2 | trim }}
{{- $spec := fromYaml $text }}
{{- with $spec.Error }}{{ fail . }}{{ end }}
{{- range list (first .).Values.allPods (index . 1) | compact }}
{{- if or .podSpec .containerSpec }}
{{- include "wheelsched.merge" (list (first $spec.containers) .containerSpec) }}
{{- include "wheelsched.merge" (list $spec .podSpec) }}
{{- $text = toYaml $spec }}
{{- end }}
{{- end }}
{{- $text }}
{{- end }}

{{- /* Merges the second map into the first. Unlike with mergeOverwrite, null removes a field, and the chart's own list items stay. */}}
{{- define "wheelsched.merge" -}}
{{- $target := first . }}
{{- $changes := last . | default dict }}
{{- if not (kindIs "map" $changes) }}{{ fail (printf "podSpec and containerSpec must be maps, not a %s" (kindOf $changes)) }}{{ end }}
{{- range $key, $value := $changes }}
{{- $present := get $target $key }}
{{- if kindIs "invalid" $value }}
{{- $_ := unset $target $key }}
{{- else if and (kindIs "map" $value) (kindIs "map" $present) }}
{{- include "wheelsched.merge" (list $present $value) }}
{{- else if has $key (list "containers" "env" "envFrom" "ports" "volumes" "volumeMounts") }}
{{- if not (kindIs "slice" $value) }}{{ fail (printf "%s in podSpec or containerSpec must be a list" $key) }}{{ end }}
{{- $_ := set $target $key (concat ($present | default list) $value) }}
{{- else }}
{{- $_ := set $target $key (deepCopy $value) }}
{{- end }}
{{- end }}
{{- end }}
