# A single node that other machines can reach. Run `wheelsched serve -c production.yaml` in a directory that has the certificate and token
# files below; docs/operate/deploying.md shows how to create them. reference.yaml lists every setting with its default.
cluster:
  name: production
node:
  data_dir: data
http:
  host: 0.0.0.0
  # If a proxy or service mesh terminates TLS, set `behind_proxy: true` instead.
  tls: {cert_file: tls.pem, key_file: tls.key}
auth:
  mode: token
  admin_token_file: admin-token
store:
  block_cache_mib: 512
  write_buffer_mib: 256
logging:
  format: json
