{{- define "wheelsched.ownNodePod" -}}
{{- $name := include "wheelsched.name" . }}
{{- $scheme := include "wheelsched.scheme" . | upper }}
{{- $ports := include "wheelsched.ports" . | fromYaml }}
{{- $namesZone := and .Values.zones.enabled (include "wheelsched.hasPeers" .) }}
{{ include "wheelsched.pod" (dict "Values" .Values "terminationGraceSeconds" (include "wheelsched.stopSeconds" .)) }}
{{- range $key, $value := pick .Values "nodeSelector" "tolerations" "serviceAccountName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: {{ .Values.whenHostsAreShort }}
    labelSelector:
      matchLabels: {{- include "wheelsched.nodeLabels" . | nindent 8 }}
  {{- if .Values.zones.enabled }}
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ .Values.zones.whenShort }}
    labelSelector:
      matchLabels: {{- include "wheelsched.nodeLabels" . | nindent 8 }}
# The scheduler leaves hosts without a zone label out of the spreading above. This keeps the pods apart there too.
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "wheelsched.nodeLabels" . | nindent 14 }}
  {{- end }}
containers:
  - name: node
    image: {{ .Values.image.repository }}:{{ include "wheelsched.tag" . }}
    {{- if and $namesZone .Values.zones.byPod }}
    command: [sh, -c, {{ include "wheelsched.setZone" . | toJson }}, wheelsched]
    {{- end }}
    args: [serve, -c, /etc/wheelsched/settings/wheelsched.yaml]
    env:
      - name: WHEELSCHED_NODE__ID
        valueFrom: {fieldRef: {fieldPath: metadata.name}}
      {{- if $namesZone }}
      - name: WHEELSCHED_NODE__ZONE
        valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
      # Pods that share a host then avoid holding a group's majority together.
      - name: WHEELSCHED_NODE__MACHINE
        valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
      {{- end }}
      # For commands run by `kubectl exec`.
      - {name: WHEELSCHED_TOKEN_FILE, value: /etc/wheelsched/secrets/admin-token}
      {{- if .Values.tlsSecret }}
      - {name: WHEELSCHED_URL, value: "https://$(WHEELSCHED_NODE__ID):8080"}
      - {name: WHEELSCHED_CA_FILE, value: /etc/wheelsched/tls/ca.crt}
      {{- end }}
      {{- range .Values.env }}
      - {{ toJson . }}
      {{- end }}
    {{- with (.Values.backups | default dict).credentialsSecret }}
    envFrom:
      - secretRef: {name: {{ toJson . }}}
    {{- end }}
    ports:
      - {name: api, containerPort: 8080}
      {{- range concat $ports.own $ports.peer }}
      - {name: {{ .name }}, containerPort: {{ .port }}}
      {{- end }}
    # The port opens once the log has been replayed and, on the first start, once all nodes have connected.
    startupProbe:
      httpGet: {path: /livez, port: api, scheme: {{ $scheme }}}
      periodSeconds: 2
      failureThreshold: 300
    livenessProbe:
      httpGet: {path: /livez, port: api, scheme: {{ $scheme }}}
      timeoutSeconds: 5
    # If all disks are nearly full or a restore is on hold, the Service must still let workers, KEDA and operators through.
    readinessProbe:
      httpGet: {path: "/readyz?last_resort=true", port: api, scheme: {{ $scheme }}}
      periodSeconds: 3
      timeoutSeconds: 3
    # Kubernetes removes the pod from its Service while it stops the pod, not before. Keep serving until that has propagated.
    lifecycle:
      preStop:
        exec: {command: [sleep, "10"]}
    resources: {{- toYaml .Values.resources | nindent 6 }}
    {{- include "wheelsched.container" . | nindent 4 }}
    volumeMounts:
      - {name: data, mountPath: /var/lib/wheelsched}
      - {name: tmp, mountPath: /tmp}
      - {name: settings, mountPath: /etc/wheelsched/settings}
      - {name: secrets, mountPath: /etc/wheelsched/secrets}
      {{- if .Values.tlsSecret }}
      - {name: tls, mountPath: /etc/wheelsched/tls}
      {{- end }}
      {{- range .Values.volumeMounts }}
      - {{ toJson . }}
      {{- end }}
volumes:
  - {name: tmp, emptyDir: {}}
  - {name: settings, configMap: {name: {{ $name }}}}
  - {name: secrets, secret: {secretName: {{ .Values.secret | default $name }}}}
  {{- with .Values.tlsSecret }}
  - {name: tls, secret: {secretName: {{ . }}}}
  {{- end }}
  {{- range .Values.volumes }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{- define "wheelsched.nodePod" -}}
{{ include "wheelsched.customized" (list . .Values (include "wheelsched.ownNodePod" .)) }}
{{- end }}

{{- $name := include "wheelsched.name" . }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "wheelsched.metadata" . | nindent 2 }}
data:
  wheelsched.yaml: | {{- include "wheelsched.settings" . | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "wheelsched.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # On the first start, no node is ready until all of them are running.
  podManagementPolicy: Parallel
  # Gives a restarted node time to catch up before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "wheelsched.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "wheelsched.nodeLabels" . | nindent 8 }}
        {{- range $key, $value := .Values.podLabels }}
        {{- if not (hasKey (include "wheelsched.nodeLabels" $ | fromYaml) $key) }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
        {{- end }}
      annotations:
        {{- range $key, $value := .Values.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
        checksum/settings: {{ include "wheelsched.settings" . | sha256sum | quote }}
    spec:
      {{- include "wheelsched.nodePod" . | nindent 6 }}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "wheelsched.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "wheelsched.nodeLabels" . | nindent 6 }}
