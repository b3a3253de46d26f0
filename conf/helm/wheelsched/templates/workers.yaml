{{- /* The arguments are the root context and the worker's name. */}}
{{- define "wheelsched.workerPod" -}}
{{- $root := first . }}
{{- $name := last . }}
{{- $worker := get $root.Values.workers $name }}
{{- $_ := required (printf "workers.%s.app is missing" $name) $worker.app }}
{{- with $worker }}
{{- $monitor := dig "monitor" true $worker }}
{{- $command := concat (.command | default (list "wheelsched" "worker")) (list .app "--log-format" "json") }}
{{- with .queues }}{{ $command = concat $command (list "--queues" (join "," .)) }}{{ end }}
{{- if hasKey $worker "slots" }}{{ $command = concat $command (list "--slots" (toJson .slots | trimAll "\"")) }}{{ end }}
{{- /* The SDK's default grace_s. After it, a worker gets 30 s to stop its handlers, release their jobs and report outcomes. */}}
{{- $grace := 30 }}
{{- if hasKey $worker "graceSeconds" }}
{{- if not (regexMatch "^[0-9]+$" (toJson .graceSeconds)) }}{{ fail (printf "workers.%s.graceSeconds must be a whole number of seconds" $name) }}{{ end }}
{{- $grace = int .graceSeconds }}
{{- $command = concat $command (list "--grace" (toString $grace)) }}
{{- end }}
{{- if $monitor }}{{ $command = concat $command (list "--monitor" "0.0.0.0:8081") }}{{ end }}
{{ include "wheelsched.pod" (dict "Values" $root.Values "terminationGraceSeconds" (add $grace 30)) }}
# The worker is then not process 1, which would miss a SIGTERM that arrives while Python or Django is starting.
shareProcessNamespace: true
containers:
  - name: worker
    image: {{ required (printf "workers.%s.image is missing" $name) .image }}
    command: {{ concat $command (.args | default list) | toStrings | toJson }}
    {{- if $monitor }}
    ports: [{name: monitor, containerPort: 8081}]
    # The application may take five minutes to import. A worker whose event loop stays blocked for about a minute is restarted.
    startupProbe: {httpGet: {path: /livez, port: monitor}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 150}
    livenessProbe: {httpGet: {path: /livez, port: monitor}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
    # A rollout stops if the new workers cannot claim jobs.
    readinessProbe: {httpGet: {path: /readyz, port: monitor}, periodSeconds: 10, timeoutSeconds: 5}
    {{- end }}
    env:
      # The second address also reaches nodes that are not ready, so workers can drain a node whose disk is full.
      - name: WHEELSCHED_URL
        {{- $scheme := include "wheelsched.scheme" $root }}
        value: {{ $scheme }}://{{ include "wheelsched.host" $root }}:8080,{{ $scheme }}://{{ include "wheelsched.name" $root }}-nodes:8080
      - {name: WHEELSCHED_TOKEN_FILE, value: /etc/wheelsched/secrets/token}
      {{- if $root.Values.tlsSecret }}
      - {name: WHEELSCHED_CA_FILE, value: /etc/wheelsched/secrets/ca.crt}
      {{- end }}
      {{- range .env }}
      - {{ toJson . }}
      {{- end }}
    resources: {{ toJson (.resources | default dict) }}
    {{- include "wheelsched.container" $root | nindent 4 }}
    volumeMounts:
      - {name: tmp, mountPath: /tmp}
      - {name: secrets, mountPath: /etc/wheelsched/secrets}
volumes:
  - {name: tmp, emptyDir: {}}
  - name: secrets
    projected:
      sources:
        - secret: {name: {{ required (printf "workers.%s.tokenSecret is missing" $name) .tokenSecret }}}
        {{- with $root.Values.tlsSecret }}
        # Omits the private key, which would let a worker impersonate a node.
        - secret: {name: {{ . }}, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
{{- end }}
{{- end }}

{{- range $name, $worker := .Values.workers }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "wheelsched.name" $ }}-{{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "wheelsched.labels" $ | nindent 4 }}
spec:
  {{- if not .autoscaling }}
  replicas: {{ dig "replicas" 1 $worker }}
  {{- end }}
  selector:
    matchLabels: {{- include "wheelsched.labels" $ | nindent 6 }}
      app.kubernetes.io/component: worker-{{ $name }}
  template:
    metadata:
      labels: {{- include "wheelsched.labels" $ | nindent 8 }}
        app.kubernetes.io/component: worker-{{ $name }}
    spec:
      {{- include "wheelsched.customized" (list $ $worker (include "wheelsched.workerPod" (list $ $name))) | nindent 6 }}
{{- end }}
