{{- /* With podManagementPolicy Parallel, a rollout stops pods even while another is down, and it ignores the disruption budget. */}}
{{- if and .Release.IsUpgrade (gt (int .Values.replicas) 1) }}
{{- $name := include "wheelsched.name" . }}
{{- $scheme := include "wheelsched.scheme" . }}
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
          command: [python, -c, {{ .Files.Get "check_members.py" | toJson }}]
          env:
            # The second address also reaches nodes that are not ready.
            - {name: WHEELSCHED_URL, value: "{{ $scheme }}://{{ include "wheelsched.host" . }}:8080,{{ $scheme }}://{{ $name }}-nodes:8080"}
            - {name: WHEELSCHED_TOKEN_FILE, value: /etc/wheelsched/secrets/admin-token}
            {{- if .Values.tlsSecret }}
            - {name: WHEELSCHED_CA_FILE, value: /etc/wheelsched/tls/ca.crt}
            {{- end }}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 256Mi}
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
