{{- /* Lists the values that the chart does not use, one on each line. Templates cannot read values.yaml, so defaults.yaml links to it. */}}
{{- define "wheelsched.unknownValues" -}}
{{- $text := .Files.Get "defaults.yaml" }}
{{- /* A worker has no defaults, so its keys come from the example in the comments. */}}
{{- $example := regexReplaceAll "(?m)^#" (regexFindAll "(?m)^#     .*" $text -1 | join "\n") "" | fromYaml }}
{{- include "wheelsched.unknownKeys" (list "" (omit .Values "global") (fromYaml $text)) }}
{{- range $name, $worker := .Values.workers }}
{{- include "wheelsched.unknownKeys" (list (printf "workers.%s." $name) $worker $example) }}
{{- end }}
{{- end }}

{{- /* The arguments are a path, the map at that path and its defaults. Any key is allowed in resources, or if the default is empty. */}}
{{- define "wheelsched.unknownKeys" -}}
{{- $path := first . }}
{{- $known := last . }}
{{- range $key, $value := index . 1 }}
{{- $default := get $known $key }}
{{- if not (hasKey $known $key) }}
  {{ $path }}{{ $key }}
{{- else if and $default (kindIs "map" $default) (kindIs "map" $value) (ne $key "resources") }}
{{- include "wheelsched.unknownKeys" (list (print $path $key ".") $value $default) }}
{{- end }}
{{- end }}
{{- end }}
