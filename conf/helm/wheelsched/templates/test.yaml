{{- define "wheelsched.testPod" -}}
{{ include "wheelsched.hookPod" . }}
activeDeadlineSeconds: 240
containers:
  - name: test
    image: {{ .Values.image.repository }}:{{ include "wheelsched.tag" . }}
    command: [python, -c, {{ .Files.Get "hooks/run_one_job.py" | toJson }}]
    env:
      - {name: WHEELSCHED_URL, value: "{{ include "wheelsched.scheme" . }}://{{ include "wheelsched.host" . }}:8080"}
      - {name: WHEELSCHED_TOKEN_FILE, value: /etc/wheelsched/secrets/admin-token}
      {{- if .Values.tlsSecret }}
      - {name: WHEELSCHED_CA_FILE, value: /etc/wheelsched/secrets/ca.crt}
      {{- end }}
    resources: {{ include "wheelsched.hookResources" . }}
    {{- include "wheelsched.container" . | nindent 4 }}
    volumeMounts:
      - {name: secrets, mountPath: /etc/wheelsched/secrets}
volumes:
  - name: secrets
    projected:
      sources:
        - secret: {name: {{ .Values.secret | default (include "wheelsched.name" .) }}, items: [{key: admin-token, path: admin-token}]}
        {{- with .Values.tlsSecret }}
        - secret: {name: {{ . }}, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
{{- end }}

{{- /* Only a real cluster lists its kinds. So `helm template | kubectl apply` does not create this pod. */}}
{{- if .Capabilities.APIVersions.Has "apps/v1/StatefulSet" }}
{{- $metadata := include "wheelsched.hookMetadata" (list . "test") | fromYaml }}
{{- $_ := set $metadata.annotations "helm.sh/hook" "test" }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "wheelsched.name" . }}-test
  namespace: {{ .Release.Namespace | quote }}
  {{- toYaml $metadata | nindent 2 }}
spec:
  {{- include "wheelsched.customizedHook" (list . (include "wheelsched.testPod" .)) | nindent 2 }}
{{- end }}
