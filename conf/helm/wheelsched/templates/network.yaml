{{- $name := include "wheelsched.name" . }}
{{- $ports := include "wheelsched.ports" . | fromYaml }}
apiVersion: v1
kind: Service
metadata: {{- include "wheelsched.metadata" . | nindent 2 }}
spec:
  selector: {{- include "wheelsched.nodeLabels" . | nindent 4 }}
  ports:
    - {name: api, port: 8080, appProtocol: {{ include "wheelsched.scheme" . }}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "wheelsched.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes have to find each other to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "wheelsched.nodeLabels" . | nindent 4 }}
  ports:
    - {name: api, port: 8080}
    {{- range concat $ports.own $ports.peer }}
    - {name: {{ .name }}, port: {{ .port }}}
    {{- end }}
{{- if .Values.ingress.enabled }}
{{- $host := required "ingress.host is missing: the name by which clients call" .Values.ingress.host | quote }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{- include "wheelsched.metadata" . | nindent 2 }}
  annotations: {{ toJson .Values.ingress.annotations }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ . }}
  {{- end }}
  # TLS is always on, because requests carry tokens. Without a Secret, the controller uses its default certificate.
  tls:
    - hosts: [{{ $host }}]
      {{- with .Values.ingress.tlsSecret }}
      secretName: {{ . }}
      {{- end }}
  rules:
    - host: {{ $host }}
      http:
        paths:
          - {path: /, pathType: Prefix, backend: {service: {name: {{ $name }}, port: {name: api}}}}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "wheelsched.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "wheelsched.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        {{- range $ports.peer }}
        - port: {{ .port }}
        {{- end }}
      from:
        - podSelector:
            matchLabels: {{- include "wheelsched.nodeLabels" . | nindent 14 }}
    - ports:
        - port: 8080
        {{- range $ports.own }}
        - port: {{ .port }}
        {{- end }}
      from:
        - podSelector:
            matchLabels: {{- include "wheelsched.labels" . | nindent 14 }}
        {{- range .Values.networkPolicy.clients }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
