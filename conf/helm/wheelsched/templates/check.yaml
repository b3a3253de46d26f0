{{- /* A CronJob's name may have 52 characters. */}}
{{- define "wheelsched.checkName" }}{{ include "wheelsched.name" . | trunc 46 | trimSuffix "-" }}-check{{ end }}

{{- define "wheelsched.checkPod" -}}
{{- $check := .Values.check }}
{{- $name := include "wheelsched.checkName" . }}
{{- $scheme := include "wheelsched.scheme" . }}
{{- $args := list "--state" "/var/lib/wheelsched/check.json" "--notify-file" "/etc/wheelsched/secrets/urls" }}
{{- /* With --reuse-values, an older chart's values have no check.overdue. If check.args has the option too, that one applies. */}}
{{- $overdue := dig "overdue" "1h" $check | default 0 | toJson | trimAll "\"" }}
{{- if not (regexMatch "^[0-9][0-9a-z.]*$" $overdue) }}
{{- fail (printf "check.overdue is %s; give a duration such as 1h, or 0" (toJson $check.overdue)) }}
{{- end }}
{{- $args = concat (list "--overdue" $overdue) $args }}
{{- if .Values.ingress.enabled }}{{ $args = concat $args (list "--console-url" (printf "https://%s" .Values.ingress.host)) }}{{ end }}
{{ include "wheelsched.pod" (dict "Values" .Values "terminationGraceSeconds" 5) }}
restartPolicy: Never
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
containers:
  - name: check
    image: {{ printf "%s:%s" .Values.image.repository (include "wheelsched.tag" .) | quote }}
    command:
      - sh
      - -c
      - |
        # The exit codes 1 and 5 mean that something is wrong and has been reported.
        wheelsched check "$@"; code=$?; case $code in 1|5) exit 0;; esac; exit $code
      - sh
    args: {{ concat $args ($check.args | default list) | toStrings | toJson }}
    env:
      # The second address also reaches nodes that are not ready, which can say what is wrong.
      - name: WHEELSCHED_URL
        value: {{ $scheme }}://{{ include "wheelsched.host" . }}:8080,{{ $scheme }}://{{ include "wheelsched.name" . }}-nodes:8080
      - {name: WHEELSCHED_TOKEN_FILE, value: /etc/wheelsched/secrets/token}
      {{- if .Values.tlsSecret }}
      - {name: WHEELSCHED_CA_FILE, value: /etc/wheelsched/secrets/ca.crt}
      {{- end }}
      {{- range $check.env }}
      - {{ toJson . }}
      {{- end }}
    resources: {{ toJson $check.resources }}
    {{- include "wheelsched.container" . | nindent 4 }}
    volumeMounts:
      - {name: state, mountPath: /var/lib/wheelsched}
      - {name: secrets, mountPath: /etc/wheelsched/secrets}
volumes:
  - {name: state, persistentVolumeClaim: {claimName: {{ $name }}}}
  - name: secrets
    projected:
      sources:
        - secret: {name: {{ required "check.secret is missing: a Secret with the keys token and urls" $check.secret }}}
        {{- with .Values.tlsSecret }}
        - secret: {name: {{ . }}, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
{{- end }}

{{- if (.Values.check).enabled }}
{{- $check := .Values.check }}
{{- $name := include "wheelsched.checkName" . }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "wheelsched.labels" . | nindent 4 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $check.storage.className | default .Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources: {requests: {storage: {{ $check.storage.size }}}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "wheelsched.labels" . | nindent 4 }}
spec:
  schedule: {{ $check.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      activeDeadlineSeconds: 1800
      template:
        metadata:
          labels: {{- include "wheelsched.labels" . | nindent 12 }}
            app.kubernetes.io/component: check
            {{- with $check.podLabels }}{{ toYaml . | nindent 12 }}{{ end }}
          annotations: {{ toJson $check.podAnnotations }}
        spec:
          {{- include "wheelsched.customized" (list . $check (include "wheelsched.checkPod" .)) | nindent 10 }}
{{- end }}
