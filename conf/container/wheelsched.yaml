# The settings in the image: one node. It starts once the token is mounted and either http.tls or http.behind_proxy is set.
node:
  data_dir: /var/lib/wheelsched/data # not the volume's root, which may hold lost+found
http:
  host: 0.0.0.0
auth:
  mode: token
  admin_token_file: /run/secrets/admin-token
logging:
  format: json
