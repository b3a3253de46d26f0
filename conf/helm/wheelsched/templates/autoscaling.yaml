{{- range $name, $worker := .Values.workers }}
{{- with .autoscaling }}
{{- $fullName := printf "%s-%s" (include "wheelsched.name" $) $name }}
{{- $queues := .queues | default $worker.queues }}
{{- if not $queues }}{{ fail (printf "workers.%s.autoscaling needs queues, to know whose jobs to count" $name) }}{{ end }}
{{- $jobs := .jobsPerReplica | default $worker.slots | required (printf "workers.%s.autoscaling needs jobsPerReplica, or the worker's slots" $name) }}
{{- $least := dig "minReplicas" 1 . | int }}
{{- $most := required (printf "workers.%s.autoscaling.maxReplicas is missing" $name) .maxReplicas | int }}
{{- if or (lt $least 0) (lt $most (max $least 1)) }}{{ fail (printf "workers.%s.autoscaling needs 0 <= minReplicas <= maxReplicas, and at least 1 replica" $name) }}{{ end }}
{{- if lt (int $jobs) 1 }}{{ fail (printf "workers.%s.autoscaling.jobsPerReplica must be a whole number of at least 1" $name) }}{{ end }}
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: {{ $fullName }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "wheelsched.labels" $ | nindent 4 }}
spec:
  secretTargetRef:
    - {parameter: token, name: {{ $worker.tokenSecret | quote }}, key: token}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $fullName }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "wheelsched.labels" $ | nindent 4 }}
spec:
  scaleTargetRef: {name: {{ $fullName }}}
  minReplicaCount: {{ $least }}
  maxReplicaCount: {{ $most }}
  pollingInterval: 10
  {{- with .behavior }}
  advanced:
    horizontalPodAutoscalerConfig:
      behavior: {{ toJson . }}
  {{- end }}
  triggers:
    - type: metrics-api
      metricType: AverageValue
      authenticationRef: {name: {{ $fullName }}}
      metadata:
        url: {{ printf "%s://%s:8080/v1/demand?queue=%s" (include "wheelsched.scheme" $) (include "wheelsched.host" $) (join "&queue=" $queues) | quote }}
        # Running jobs count too. Otherwise the workers would be stopped as soon as they had claimed the backlog.
        valueLocation: jobs
        targetValue: {{ int $jobs | quote }}
        authMode: bearer
{{- end }}
{{- end }}
