# The image's default configuration: a single node. To start it, mount the admin token and set http.tls or http.behind_proxy.
node:
  data_dir: /var/lib/wheelsched/data # not the volume's root, which may contain lost+found
http:
  host: 0.0.0.0
auth:
  mode: token
  admin_token_file: /run/secrets/admin-token
logging:
  format: json
