{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- include "wheelsched.metadata" . | nindent 2 }}
  {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The alerts select job="wheelsched".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "wheelsched.nodeLabels" . | nindent 6 }}
  podMetricsEndpoints:
    {{- range (include "wheelsched.ports" . | fromYaml).own | default (list (dict "name" "api")) }}
    - port: {{ .name }}
      scheme: {{ include "wheelsched.scheme" $ }}
      {{- if not (dig "http" "open_metrics" false $.Values.settings) }}
      authorization:
        credentials:
          name: {{ required "/metrics needs a token: set podMonitor.tokenSecret, or settings.http.open_metrics" $.Values.podMonitor.tokenSecret }}
          key: token
      {{- end }}
      {{- if $.Values.tlsSecret }}
      tlsConfig:
        serverName: {{ include "wheelsched.host" $ }}
        ca: {secret: {name: {{ $.Values.tlsSecret }}, key: ca.crt}}
      {{- end }}
    {{- end }}
{{- if .Values.workers }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "wheelsched.name" . }}-workers
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "wheelsched.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # Each application is a job of its own, worker-NAME, so the nodes' alerts do not cover it. Only workers have this port.
  jobLabel: app.kubernetes.io/component
  selector:
    matchLabels: {{- include "wheelsched.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: monitor
{{- end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "wheelsched.metadata" . | nindent 2 }}
  {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
{{- $rules := .Files.Get "alerts.yaml" | replace "docs/runbooks.md" .Values.prometheusRule.runbooksUrl }}
{{- if .Values.ingress.enabled }}
{{- $rules = regexReplaceAllLiteral "console_url: '.*/ui/" $rules (printf "console_url: 'https://%s/ui/" .Values.ingress.host) }}
{{- end }}
spec: {{- $rules | fromYaml | toYaml | nindent 2 }}
{{- end }}
