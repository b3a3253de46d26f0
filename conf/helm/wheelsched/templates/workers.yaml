{{- range $name, $worker := .Values.workers }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "wheelsched.name" $ }}-{{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "wheelsched.labels" $ | nindent 4 }}
spec:
  replicas: {{ dig "replicas" 1 $worker }}
  selector:
    matchLabels: {{- include "wheelsched.labels" $ | nindent 6 }}
      app.kubernetes.io/component: worker-{{ $name }}
  template:
    metadata:
      labels: {{- include "wheelsched.labels" $ | nindent 8 }}
        app.kubernetes.io/component: worker-{{ $name }}
    spec:
      {{- include "wheelsched.pod" $ | nindent 6 }}
      containers:
        - name: worker
          image: {{ required (printf "workers.%s.image is missing" $name) .image }}
          command: [wheelsched, worker, {{ required (printf "workers.%s.app is missing" $name) .app | quote }}, --log-format, json]
          env:
            # The second address also reaches nodes that are not ready, so workers can drain a node whose disk is full.
            - name: WHEELSCHED_URL
              {{- $scheme := include "wheelsched.scheme" $ }}
              value: {{ $scheme }}://{{ include "wheelsched.host" $ }}:8080,{{ $scheme }}://{{ include "wheelsched.name" $ }}-nodes:8080
            - {name: WHEELSCHED_TOKEN_FILE, value: /etc/wheelsched/secrets/token}
            {{- if $.Values.tlsSecret }}
            - {name: WHEELSCHED_CA_FILE, value: /etc/wheelsched/secrets/ca.crt}
            {{- end }}
            {{- range .env }}
            - {{ toJson . }}
            {{- end }}
          resources: {{ toJson (.resources | default dict) }}
          {{- include "wheelsched.container" $ | nindent 10 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: secrets, mountPath: /etc/wheelsched/secrets}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: secrets
          projected:
            sources:
              - secret: {name: {{ required (printf "workers.%s.tokenSecret is missing" $name) .tokenSecret }}}
              {{- with $.Values.tlsSecret }}
              # Omits the private key, which would let a worker impersonate a node.
              - secret: {name: {{ . }}, items: [{key: ca.crt, path: ca.crt}]}
              {{- end }}
{{- end }}
