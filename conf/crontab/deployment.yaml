# Runs a crontab on two pods. docs/operate/kubernetes.md creates its ConfigMap and Secret, under "Run a crontab".
# If the chart has meshEncrypts, use http, and remove both lines with ca.crt.
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop-cron}
spec:
  replicas: 2
  selector:
    matchLabels: {app: shop-cron}
  template:
    metadata:
      labels: {app: shop-cron}
    spec:
      terminationGracePeriodSeconds: 86400 # must cover the longest command
      shareProcessNamespace: true # reaps the processes that commands leave behind
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: crontab
          image: registry.example.org/shop:1.4
          command: [wheelsched, crontab, shop, /etc/shop/shop.cron, --overlap, forbid]
          env:
            - {name: WHEELSCHED_URL, value: "https://wheelsched.wheelsched.svc:8080,https://wheelsched-nodes:8080"}
            - {name: WHEELSCHED_CA_FILE, value: /etc/shop/ca.crt}
            - {name: WHEELSCHED_TOKEN_FILE, value: /etc/shop/token}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: files, mountPath: /etc/shop}
      volumes:
        - name: files
          projected:
            sources:
              - configMap: {name: shop-cron}
              - secret: {name: shop-cron}
              - secret: {name: wheelsched-tls, items: [{key: ca.crt, path: ca.crt}]}
