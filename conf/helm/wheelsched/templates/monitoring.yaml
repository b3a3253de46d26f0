{{- /* The arguments are a text with PromQL, and the label matchers to add to each of its metrics. */}}
{{- define "wheelsched.withSelector" -}}
{{- $matchers := last . }}
{{- regexReplaceAll `\b(up|wheelsched_\w+)\b` (first .) (printf "${1}{%s}" $matchers) | replace (printf "%s}{" $matchers) (printf "%s," $matchers) }}
{{- end }}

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
{{- $rules := .Files.Get "alerts.yaml" | replace "docs/reference/problems.md" .Values.prometheusRule.runbooksUrl }}
{{- if .Values.ingress.enabled }}
{{- $rules = regexReplaceAllLiteral "console_url: '.*/ui/" $rules (printf "console_url: 'https://%s/ui/" .Values.ingress.host) }}
{{- end }}
{{- /* One Prometheus may scrape several releases. Each rule selects only this one's pods, or a healthy release would silence it. */}}
{{- $own := printf "namespace='%s',pod=~'%s-[0-9]+'" .Release.Namespace (include "wheelsched.name" .) }}
{{- $spec := fromYaml $rules }}
{{- range $spec.groups }}
{{- range .rules }}
{{- $_ := set . "expr" (include "wheelsched.withSelector" (list .expr $own)) }}
{{- $_ = set .labels "namespace" $.Release.Namespace }}
{{- $_ = set .labels "release" $.Release.Name }}
{{- if not $.Values.ingress.enabled }}
{{- $_ = set .annotations "console_url" (include "wheelsched.withSelector" (list .annotations.console_url $own)) }}
{{- end }}
{{- end }}
{{- end }}
spec: {{- toYaml $spec | nindent 2 }}
{{- end }}
