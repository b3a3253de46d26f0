# Number of nodes. To change it later, also run `wheelsched cluster add` or `remove`; see docs/operate/kubernetes.md.
replicas: 3

image:
  # No image is published. Build one with `make image` and push it to your own registry.
  repository: registry.example.org/wheelsched
  tag: "" # defaults to the chart's appVersion
  # The Secrets of a private registry, for every pod, such as [{name: registry}].
  pullSecrets: []

# A Secret that you create, with the keys admin-token and cluster-secret. Defaults to the StatefulSet's name.
secret: ""
# A Secret with tls.crt, tls.key and ca.crt, for TLS to clients and between nodes. Either this or meshEncrypts is required.
tlsSecret: ""
# Serve plain HTTP and TCP, because a service mesh or the pods' network encrypts all traffic.
meshEncrypts: false
clusterDomain: cluster.local

# Any setting from conf/reference.yaml. These override the chart's own settings.
settings: {}

storage:
  size: 20Gi
  className: "" # empty uses the default class. Choose a fast one, because every write waits for an fsync.

# Continuous backups; see docs/operate/backups.md.
backups:
  url: "" # for example s3://my-bucket/wheelsched/backups. Empty disables them.
  lagMaxSeconds: 60
  keepSeconds: 604800 # a number, not a duration such as 7d
  # A Secret whose keys become the nodes' environment variables, such as AWS_ACCESS_KEY_ID. Not needed if the service account has a role;
  # on Azure, see podLabels too.
  credentialsSecret: ""

# There is no CPU limit, because a throttled node starts jobs late.
resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 2Gi}

# What to do if the nodes cannot be spread evenly over hosts: DoNotSchedule or ScheduleAnyway.
whenHostsAreShort: ScheduleAnyway
zones:
  # Spread the pods over topology.kubernetes.io/zone, and tell each node its zone and host.
  enabled: true
  # What to do if the pods cannot be spread evenly over zones: DoNotSchedule or ScheduleAnyway.
  whenShort: ScheduleAnyway
  # Kubernetes 1.35 labels each pod with its zone. With an older one, list the zones of the pods here, starting with pod 0.
  byPod: []
nodeSelector: {}
tolerations: []
serviceAccountName: ""
# For the nodes' pods. Besides the service account, Azure's workload identity needs the label azure.workload.identity/use: "true".
podLabels: {}
podAnnotations: {}
env: []
volumes: []
volumeMounts: []

# Leave runAsUser, runAsGroup and fsGroup out of every pod, for a platform that assigns them, such as OpenShift.
omitUserIds: false
# Any other fields of the nodes' pod spec and container, such as priorityClassName or envFrom. They are merged into the chart's own, and
# null removes a field; see docs/operate/kubernetes.md. upgradeCheck, check and each worker have the same two maps.
podSpec: {}
containerSpec: {}
# These apply to every pod of the chart, before its own two maps.
allPods:
  podSpec: {}
  containerSpec: {}

# The pod that checks the new values before `helm upgrade`. The pod of `helm test` uses these values too.
upgradeCheck:
  resources: {} # by default 100m of CPU and 128Mi to 256Mi of memory, with the nodes' CPU limit if they have one
  # A service mesh's sidecar can keep the pod from finishing. For Istio, set the label sidecar.istio.io/inject: "false".
  podLabels: {}
  podAnnotations: {}
  podSpec: {}
  containerSpec: {}

ingress:
  enabled: false
  host: ""
  className: ""
  tlsSecret: ""
  annotations: {}

networkPolicy:
  enabled: false
  # Who may reach the API, besides the chart's own pods. Include the ingress controller, Prometheus and KEDA.
  clients:
    - podSelector: {}

# A CronJob that sends failed jobs and the cluster's warnings to mail or chat; see docs/operate/notifications.md.
check:
  enabled: false
  secret: "" # a Secret whose key `token` holds a cluster token with the scope read, and whose key `urls` has one Apprise URL on each line
  schedule: "*/5 * * * *"
  args: [--all-tenants]
  overdue: 1h # report work that is this late; 0 reports busy queues instead
  storage: {size: 1Gi, className: ""} # for the state file; the class defaults to the nodes'
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}
  env: []
  # As for upgradeCheck, keep a service mesh's sidecar out of this pod.
  podLabels: {}
  podAnnotations: {}
  podSpec: {}
  containerSpec: {}

# These two need the Prometheus operator.
podMonitor:
  enabled: false
  tokenSecret: "" # a Secret whose key `token` holds a cluster token with the scope monitor
  labels: {}
prometheusRule:
  enabled: false
  runbooksUrl: docs/reference/problems.md # the URL of your copy of the runbooks
  labels: {}

# Worker applications, each run as a Deployment:
#   mailer:
#     image: registry.example.org/shop:1.4   # your code, with wheelsched installed
#     app: shop.tasks:app
#     tokenSecret: mailer                    # a Secret whose key `token` holds a token with the scope work
#     replicas: 2                            # optional, as is everything below
#     env: []
#     resources: {}
#     podSpec: {}                            # such as serviceAccountName, nodeSelector and volumes
#     containerSpec: {}                      # such as envFrom and volumeMounts
#     queues: [mail, pdf]                    # serve only these of the app's queues
#     slots: 20                              # overrides the app's slots
#     graceSeconds: 300                      # overrides the app's grace_s; set it if that is above 30. The pod gets 30 s more.
#     monitor: true                          # probes and metrics on port 8081
#     command: [python, -m, wheelsched.worker]   # for an image with only wheelsched-sdk
#     args: [--schedules, skip]              # further options
#     autoscaling:                           # needs KEDA, and replaces replicas
#       maxReplicas: 20
#       minReplicas: 1                       # the default; 0 stops the last worker when there are no jobs
#       jobsPerReplica: 20                   # due and running jobs for each pod; defaults to slots
#       queues: [mail, pdf]                  # whose jobs to count; defaults to queues
#       behavior: {}                         # as in a HorizontalPodAutoscaler
workers: {}
