{{/* Truncated to leave room for pod and revision suffixes. */}}
{{- define "wheelsched.name" -}}
{{- ternary .Release.Name (printf "%s-wheelsched" .Release.Name) (contains "wheelsched" .Release.Name) | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{- define "wheelsched.labels" -}}
app.kubernetes.io/name: wheelsched
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "wheelsched.nodeLabels" -}}
{{ include "wheelsched.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "wheelsched.metadata" -}}
name: {{ include "wheelsched.name" . }}
namespace: {{ .Release.Namespace | quote }}
labels: {{- include "wheelsched.labels" . | nindent 2 }}
{{- end }}

{{- define "wheelsched.scheme" }}{{ if .Values.tlsSecret }}https{{ else }}http{{ end }}{{ end }}

{{/* The host name that clients use, and the domain of each pod's host name. */}}
{{- define "wheelsched.host" }}{{ include "wheelsched.name" . }}.{{ .Release.Namespace }}.svc{{ end }}
{{- define "wheelsched.domain" }}{{ include "wheelsched.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}{{ end }}

{{/* With several processes, process k has the peer port 7079 + k, and serves its metrics only on port 8080 + k. */}}
{{- define "wheelsched.ports" -}}
{{- $count := (.Values.settings.cluster).processes | int | max 1 | int }}
peer:
  - {name: peer, port: 7080}
  {{- range until $count | rest }}
  - {name: peer-{{ add1 . }}, port: {{ add 7080 . }}}
  {{- end }}
own:
  {{- range until (ternary $count 0 (gt $count 1)) }}
  - {name: api-{{ add1 . }}, port: {{ add 8081 . }}}
  {{- else }} []
  {{- end }}
{{- end }}

{{- /* A node gets 30 s more than its callbacks in flight. executor.grace_s is a number of seconds, or a duration such as 5m. */}}
{{- define "wheelsched.stopSeconds" -}}
{{- $grace := (.Values.settings.executor).grace_s | default 30 | toString }}
{{- $start := now }}
{{- $end := mustDateModify (regexReplaceAll "([0-9])$" $grace "${1}s") $start }}
{{- sub (unixEpoch $end) (unixEpoch $start) | max 30 | add 30 }}
{{- end }}

{{- define "wheelsched.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
terminationGracePeriodSeconds: {{ .terminationGraceSeconds }}
securityContext:
  runAsNonRoot: true
  {{- if not .Values.omitUserIds }}
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "wheelsched.container" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /* Empty for a single process, which has no peers and rejects their settings. */}}
{{- define "wheelsched.hasPeers" }}{{ if or (gt (int .Values.replicas) 1) (gt (int (.Values.settings.cluster).processes) 1) }}true{{ end }}{{ end }}

{{- define "wheelsched.ownSettings" -}}
{{- $name := include "wheelsched.name" . }}
{{- $domain := include "wheelsched.domain" . }}
{{- $replicas := int .Values.replicas }}
{{- if or (lt $replicas 1) (eq $replicas 2) }}{{ fail "replicas must be 1 or at least 3, because two nodes cannot survive a failure" }}{{ end }}
{{- if not (or .Values.tlsSecret (eq (toString .Values.meshEncrypts) "true")) }}
{{- fail "tokens and jobs would travel unencrypted; set tlsSecret (docs/operate/kubernetes.md#install-the-chart), or set meshEncrypts to true if a service mesh or the network encrypts the pods' traffic" }}
{{- end }}
cluster:
  name: {{ $name }}
  {{- if gt $replicas 1 }}
  nodes:
    {{- range until $replicas }}
    - {id: {{ $name }}-{{ . }}, http: "{{ $name }}-{{ . }}.{{ $domain }}:8080", peer: "{{ $name }}-{{ . }}.{{ $domain }}:7080"}
    {{- end }}
  {{- end }}
  {{- if include "wheelsched.hasPeers" . }}
  secret_file: /etc/wheelsched/secrets/cluster-secret
  {{- if .Values.tlsSecret }}
  tls: {cert_file: /etc/wheelsched/tls/tls.crt, key_file: /etc/wheelsched/tls/tls.key, ca_file: /etc/wheelsched/tls/ca.crt}
  {{- end }}
  {{- end }}
node:
  data_dir: /var/lib/wheelsched/data
  {{- if include "wheelsched.hasPeers" . }}
  peer_listen: 0.0.0.0:7080
  {{- end }}
http:
  host: 0.0.0.0
  {{- if .Values.tlsSecret }}
  tls: {cert_file: /etc/wheelsched/tls/tls.crt, key_file: /etc/wheelsched/tls/tls.key}
  {{- else }}
  behind_proxy: true
  {{- end }}
auth:
  mode: token
  admin_token_file: /etc/wheelsched/secrets/admin-token
logging:
  format: json
{{- with .Values.backups }}
{{- if .url }}
backups: {url: {{ toJson .url }}, lag_max_s: {{ int .lagMaxSeconds }}, keep_s: {{ int .keepSeconds }}}
{{- end }}
{{- end }}
{{- end }}

{{- define "wheelsched.settings" -}}
{{ mergeOverwrite (include "wheelsched.ownSettings" . | fromYaml) .Values.settings | toYaml }}
{{- end }}

{{/* Helm reads an unquoted number as a float, and would write 20261225 with an exponent. */}}
{{- define "wheelsched.tag" -}}
{{- if eq (kindOf .Values.image.tag) "float64" }}
{{- toJson .Values.image.tag }}
{{- else }}
{{- .Values.image.tag | default .Chart.AppVersion }}
{{- end }}
{{- end }}

{{/* A shell script that looks up the pod's zone in zones.byPod, and then runs its arguments. */}}
{{- define "wheelsched.setZone" -}}
case "$WHEELSCHED_NODE__ID" in
{{- range $number, $zone := .Values.zones.byPod }}
{{- if not (regexMatch "^[A-Za-z0-9][A-Za-z0-9._-]*$" (toString $zone)) }}
{{- fail (printf "zones.byPod has %q; a zone's name consists of letters, digits and . _ -" (toString $zone)) }}
{{- end }} *-{{ $number }}) export WHEELSCHED_NODE__ZONE={{ $zone }};;
{{- end }} esac; exec "$0" "$@"
{{- end }}
