{{- /* What the pods of the upgrade check and of `helm test` share. With --reuse-values, an older chart's values have no upgradeCheck. */}}

{{- define "wheelsched.hookPod" -}}
restartPolicy: Never
{{ include "wheelsched.pod" (dict "Values" .Values "terminationGraceSeconds" 1) }}
{{- range $key, $value := pick (include "wheelsched.nodePod" . | fromYaml) "nodeSelector" "tolerations" }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- with .Values.serviceAccountName }}
serviceAccountName: {{ toJson . }}
{{- end }}
{{- end }}

{{- /*
Applies the values of upgradeCheck to a hook's pod. It runs the nodes' image, so it has their pull secrets unless it names its own.
The arguments are the root context and the spec as YAML.
*/}}
{{- define "wheelsched.customizedHook" -}}
{{- $root := first . }}
{{- $own := $root.Values.upgradeCheck | default dict | deepCopy }}
{{- $podSpec := $own.podSpec | default dict }}
{{- with ($root.Values.podSpec).imagePullSecrets }}
{{- if and (kindIs "map" $podSpec) (not (hasKey $podSpec "imagePullSecrets")) }}
{{- $_ := set $own "podSpec" (set $podSpec "imagePullSecrets" .) }}
{{- end }}
{{- end }}
{{- include "wheelsched.customized" (list $root $own (last .)) }}
{{- end }}

{{- define "wheelsched.hookResources" -}}
{{- $resources := dict "requests" (dict "cpu" "100m" "memory" "128Mi") "limits" (dict "memory" "256Mi") }}
{{- /* A namespace's quota may require a CPU limit. The request must not exceed that. */}}
{{- with ((.Values.resources).limits).cpu }}
{{- $_ := set $resources.limits "cpu" . }}
{{- $millicores := ternary (trimSuffix "m" (toString .) | float64) (mulf . 1000) (hasSuffix "m" (toString .)) }}
{{- if lt $millicores 100.0 }}
{{- $_ := set $resources.requests "cpu" . }}
{{- end }}
{{- end }}
{{- (.Values.upgradeCheck).resources | default $resources | toJson }}
{{- end }}

{{- /* The arguments are the root context and the component's name. */}}
{{- define "wheelsched.hookMetadata" -}}
{{- $root := first . }}
{{- $labels := dict }}
{{- $annotations := dict }}
{{- /* Earlier charts ran no hook for a single node, so its values do not keep out a sidecar, with which the pod would never finish. */}}
{{- if eq (int $root.Values.replicas) 1 }}
{{- $_ := set $labels "sidecar.istio.io/inject" "false" }}
{{- $_ := set $annotations "linkerd.io/inject" "disabled" }}
{{- end }}
{{- range $key, $value := ($root.Values.upgradeCheck).podLabels }}{{ $_ := set $labels $key (ternary "" (toString $value) (kindIs "invalid" $value)) }}{{ end }}
{{- range $key, $value := ($root.Values.upgradeCheck).podAnnotations }}{{ $_ := set $annotations $key (ternary "" (toString $value) (kindIs "invalid" $value)) }}{{ end }}
{{- $own := set (include "wheelsched.labels" $root | fromYaml) "app.kubernetes.io/component" (last .) }}
{{- dict "labels" (mergeOverwrite $labels $own) "annotations" $annotations | toYaml }}
{{- end }}
