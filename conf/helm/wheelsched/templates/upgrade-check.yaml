{{- /*
Describes the nodes to the hook. Returns the fields of hooks/configuration.py, and what the hook's pod needs in order to see the nodes'
variables and Secrets. `side` is "new" or "running", and `pod` is the nodes' pod spec. The hook mounts the Secrets in `folder`.
*/}}
{{- define "wheelsched.describeNodes" -}}
{{- $prefix := printf "%s_" (upper .side) }}
{{- $node := dict }}
{{- range .pod.containers }}{{ if eq .name "node" }}{{ $node = . }}{{ end }}{{ end }}
{{- $variables := list }}
{{- $folders := dict }}
{{- /* The upgrade itself may create what these refer to, so the hook's pod must not wait for that. */}}
{{- $optional := dict "optional" true }}
env:
  {{- range $variable := $node.env }}
  {{- if hasPrefix "WHEELSCHED_" .name }}
  {{- $variables = append $variables .name }}
  {{- if not .valueFrom }}
  - {{ dict "name" (print $prefix .name) "value" (.value | default "") | toJson }}
  {{- end }}
  {{- range $kind, $source := pick (.valueFrom | default dict) "secretKeyRef" "configMapKeyRef" }}
  - {{ dict "name" (print $prefix $variable.name) "valueFrom" (dict $kind (merge dict $optional $source)) | toJson }}
  {{- end }}
  {{- end }}
  {{- end }}
envFrom:
  {{- range $entry := $node.envFrom }}
  {{- range $kind, $source := pick . "secretRef" "configMapRef" }}
  - {{ dict "prefix" (print $prefix ($entry.prefix | default "")) $kind (merge dict $optional $source) | toJson }}
  {{- end }}
  {{- end }}
{{- /* tlsSecret also sets this variable. Without it, a volume named tls is the user's own. */}}
{{- $ownVolumes := ternary (list "secrets" "tls") (list "secrets") (has "WHEELSCHED_CA_FILE" $variables) }}
secrets:
  {{- range .pod.volumes }}
  {{- if and .secret (has .name $ownVolumes) }}
  {{- $path := printf "%s/%s" $.folder .name }}
  {{- $_ := set $folders (printf "/etc/wheelsched/%s" .name) $path }}
  {{ .name }}:
    volume: {name: {{ $.side }}-{{ .name }}, secret: {secretName: {{ quote .secret.secretName }}, optional: {{ $.mayBeMissing }}}}
    mount: {name: {{ $.side }}-{{ .name }}, mountPath: {{ $path }}}
  {{- end }}
  {{- end }}
configuration: {{ dict "name" .name "replicas" (int .replicas) "settings" .settings "variables" $variables "prefix" $prefix "folders" $folders | toJson }}
{{- end }}

{{- define "wheelsched.upgradeCheckScript" -}}
{{- range list "stop_blockers" "configuration" "startup_checks" "peer_checks" "member_checks" "check_upgrade" }}
{{ regexReplaceAll "(?m)^from \\..*" ($.Files.Get (printf "hooks/%s.py" .)) "" }}
{{- end }}
{{- end }}

{{- define "wheelsched.upgradeCheckPod" -}}
{{- $name := include "wheelsched.name" . }}
{{- $pod := include "wheelsched.nodePod" . | fromYaml }}
{{- /* A parent chart may change the Secrets in this very upgrade, so their present contents prove nothing. */}}
{{- $isSubchart := contains "/charts/" .Template.BasePath }}
{{- $nodes := dict "name" $name "pod" $pod "replicas" .Values.replicas "settings" (include "wheelsched.settings" .) }}
{{- $new := include "wheelsched.describeNodes" (merge (dict "side" "new" "folder" "/etc/wheelsched" "mayBeMissing" $isSubchart) $nodes) | fromYaml }}
{{- if $isSubchart }}{{ $_ := set $new.configuration "folders" dict }}{{ end }}
{{- $sides := list $new }}
{{- $plan := dict "new" $new.configuration "probe" dict }}
{{- with ((first $pod.containers).readinessProbe).httpGet }}
{{- if eq (toString .port) "api" }}{{ $_ := set $plan "probe" (dict "port" 8080 "scheme" .scheme) }}{{ end }}
{{- end }}

{{- /* The StatefulSet and the ConfigMap describe the running pods only if their last rollout has reached every pod. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $_ := set $plan "readyCount" (int .status.readyReplicas) }}
{{- $settings := lookup "v1" "ConfigMap" $.Release.Namespace $name | dig "data" "wheelsched.yaml" "" | trimSuffix "\n" }}
{{- $isRolledOut := and (eq (int .status.observedGeneration) (int .metadata.generation)) (eq (int .status.updatedReplicas) (int .status.replicas)) }}
{{- if and $isRolledOut .status.readyReplicas (eq (sha256sum $settings) (dig "annotations" "checksum/settings" "" .spec.template.metadata)) }}
{{- $nodes := dict "name" $name "pod" .spec.template.spec "replicas" .spec.replicas "settings" $settings }}
{{- $running := include "wheelsched.describeNodes" (merge (dict "side" "running" "folder" "/etc/wheelsched/running" "mayBeMissing" true) $nodes) | fromYaml }}
{{- $sides = append $sides $running }}
{{- $_ := set $plan "running" $running.configuration }}
{{- end }}
{{- end }}

{{- /* The hook connects with the running nodes' token and CA if it knows them. */}}
{{- $access := merge ((last $sides).secrets | default dict | deepCopy) (pick $new.secrets "secrets") }}
{{- $scheme := ternary "https" "http" (hasKey $access "tls") }}
{{- include "wheelsched.hookPod" . }}
containers:
  - name: check
    image: {{ (first $pod.containers).image }}
    {{- /* Kubernetes would expand $(NAME) and $$ in a setting. */}}
    command: {{ list "python" "-c" (include "wheelsched.upgradeCheckScript" .) (toJson $plan | replace "$" "\\u0024") | toJson }}
    env:
      # The second address also reaches nodes that are not ready.
      - {name: WHEELSCHED_URL, value: "{{ $scheme }}://{{ include "wheelsched.host" . }}:8080,{{ $scheme }}://{{ $name }}-nodes:8080"}
      - {name: WHEELSCHED_TOKEN_FILE, value: {{ $access.secrets.mount.mountPath }}/admin-token}
      {{- with $access.tls }}
      - {name: WHEELSCHED_CA_FILE, value: {{ .mount.mountPath }}/ca.crt}
      {{- end }}
      {{- range $sides }}{{ range .env }}
      - {{ toJson . }}
      {{- end }}{{ end }}
    {{- if or $new.envFrom (last $sides).envFrom }}
    envFrom:
      {{- range $sides }}{{ range .envFrom }}
      - {{ toJson . }}
      {{- end }}{{ end }}
    {{- end }}
    resources: {{ include "wheelsched.hookResources" . }}
    {{- include "wheelsched.container" . | nindent 4 }}
    volumeMounts:
      - {name: tmp, mountPath: /tmp}
      {{- range $sides }}{{ range .secrets }}
      - {{ toJson .mount }}
      {{- end }}{{ end }}
volumes:
  - {name: tmp, emptyDir: {}}
  {{- range $sides }}{{ range .secrets }}
  - {{ toJson .volume }}
  {{- end }}{{ end }}
{{- end }}

{{- /* Earlier charts ran no hook for a single node, so a quota or a policy may not admit its pod. Only new settings are worth that risk. */}}
{{- $keepsSingleNode := false }}
{{- if and .Release.IsUpgrade (eq (int .Values.replicas) 1) }}
{{- with (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "wheelsched.name" .)).spec }}
{{- $checksum := dig "annotations" "checksum/settings" "" .template.metadata }}
{{- $keepsSingleNode = and (le (int .replicas) 1) (eq $checksum (include "wheelsched.settings" $ | sha256sum)) }}
{{- end }}
{{- end }}

{{- /* With podManagementPolicy Parallel, a rollout stops pods even while another is down, and it ignores the disruption budget. */}}
{{- if and .Release.IsUpgrade (not $keepsSingleNode) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "wheelsched.name" . }}-check
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "wheelsched.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed,hook-succeeded
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 240
  template:
    metadata: {{- include "wheelsched.hookMetadata" (list . "upgrade-check") | nindent 6 }}
    spec:
      {{- include "wheelsched.customizedHook" (list . (include "wheelsched.upgradeCheckPod" .)) | nindent 6 }}
{{- end }}
