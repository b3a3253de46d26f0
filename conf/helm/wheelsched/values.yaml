# Nodes. Changing this later takes `wheelsched cluster add` or `remove` as well: docs/deploying.md.
replicas: 3

image:
  # No image is published. Build one with `make image` and push it to a registry of yours.
  repository: registry.example.org/wheelsched
  tag: "" # the chart's appVersion
  pullSecrets: []

# A Secret that you create, with the keys admin-token and cluster-secret. Empty: named like the StatefulSet.
secret: ""
# A Secret with tls.crt, tls.key and ca.crt: TLS for clients and between nodes. Empty: both travel in clear inside Kubernetes.
tlsSecret: ""
clusterDomain: cluster.local

# Anything of conf/reference.yaml. It wins over what the chart sets.
settings: {}

storage:
  size: 20Gi
  className: "" # the default class. Every write waits for an fsync, so take a fast one.

# No limit on CPU: a node that is throttled starts its jobs late.
resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 2Gi}

# DoNotSchedule or ScheduleAnyway, where the nodes cannot be spread evenly over hosts.
whenHostsAreShort: ScheduleAnyway
nodeSelector: {}
tolerations: []
serviceAccountName: ""
env: []
volumes: []
volumeMounts: []

ingress:
  enabled: false
  host: ""
  className: ""
  tlsSecret: ""
  annotations: {}

networkPolicy:
  enabled: false
  # Who may call the API, beside the chart's own pods. Remember the ingress controller and Prometheus.
  clients:
    - podSelector: {}

# These two need the Prometheus operator.
podMonitor:
  enabled: false
  tokenSecret: "" # a Secret whose key `token` holds a cluster token with the scope read
  labels: {}
prometheusRule:
  enabled: false
  runbooksUrl: docs/runbooks.md # where your people can read that page
  labels: {}

# A Deployment for each:
#   mailer:
#     image: registry.example.org/shop:1.4   # your code, with wheelsched installed
#     app: shop.tasks:app
#     tokenSecret: mailer                    # a Secret whose key `token` holds a token with the scope work
#     replicas: 2                            # optional, as are env and resources
workers: {}
