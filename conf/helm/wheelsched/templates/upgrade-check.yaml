{{- /* With podManagementPolicy Parallel, a rollout stops pods even while another is down, and it ignores the disruption budget. */}}
{{- if and .Release.IsUpgrade (gt (int .Values.replicas) 1) }}
{{- $name := include "wheelsched.name" . }}
{{- $scheme := include "wheelsched.scheme" . }}
{{- /* With --reuse-values, an upgrade from an older chart has no upgradeCheck. */}}
{{- $check := .Values.upgradeCheck | default dict }}
{{- $resources := dict "requests" (dict "cpu" "100m" "memory" "128Mi") "limits" (dict "memory" "256Mi") }}
{{- /* A namespace's quota may require a CPU limit. The request must not exceed that. */}}
{{- with ((.Values.resources).limits).cpu }}
{{- $_ := set $resources.limits "cpu" . }}
{{- $millicores := ternary (trimSuffix "m" (toString .) | float64) (mulf . 1000) (hasSuffix "m" (toString .)) }}
{{- if lt $millicores 100.0 }}
{{- $_ := set $resources.requests "cpu" . }}
{{- end }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-check
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "wheelsched.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels: {{- include "wheelsched.labels" . | nindent 8 }}
        app.kubernetes.io/component: upgrade-check
        {{- range $key, $value := $check.podLabels }}
        {{- if not (hasKey (include "wheelsched.nodeLabels" $ | fromYaml) $key) }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
        {{- end }}
      {{- with $check.podAnnotations }}
      annotations:
        {{- range $key, $value := . }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
      {{- end }}
    spec:
      restartPolicy: Never
      {{- include "wheelsched.pod" (dict "Values" .Values "terminationGraceSeconds" 1) | nindent 6 }}
      {{- range $key, $value := pick .Values "nodeSelector" "tolerations" "serviceAccountName" }}
      {{- if $value }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
      containers:
        - name: check
          image: {{ .Values.image.repository }}:{{ include "wheelsched.tag" . }}
          command: [python, -c, {{ print (.Files.Get "stop_blockers.py") (.Files.Get "check_members.py") | toJson }}]
          env:
            # The second address also reaches nodes that are not ready.
            - {name: WHEELSCHED_URL, value: "{{ $scheme }}://{{ include "wheelsched.host" . }}:8080,{{ $scheme }}://{{ $name }}-nodes:8080"}
            - {name: WHEELSCHED_TOKEN_FILE, value: /etc/wheelsched/secrets/admin-token}
            {{- if .Values.tlsSecret }}
            - {name: WHEELSCHED_CA_FILE, value: /etc/wheelsched/tls/ca.crt}
            {{- end }}
          resources: {{ $check.resources | default $resources | toJson }}
          {{- include "wheelsched.container" . | nindent 10 }}
          volumeMounts:
            - {name: secrets, mountPath: /etc/wheelsched/secrets}
            {{- if .Values.tlsSecret }}
            - {name: tls, mountPath: /etc/wheelsched/tls}
            {{- end }}
      volumes:
        - {name: secrets, secret: {secretName: {{ .Values.secret | default $name }}, items: [{key: admin-token, path: admin-token}]}}
        {{- with .Values.tlsSecret }}
        - {name: tls, secret: {secretName: {{ . }}, items: [{key: ca.crt, path: ca.crt}]}}
        {{- end }}
{{- end }}
