# One machine that others can reach: `wheelsched serve -c production.yaml`, in a folder that also has the files named here. They are made as
# docs/deploying.md makes them for three. Every other setting and its default: reference.yaml.
cluster:
  name: production
node:
  data_dir: data
http:
  host: 0.0.0.0
  # Where a proxy or a mesh ends TLS before the node: `behind_proxy: true` instead.
  tls: {cert_file: tls.pem, key_file: tls.key}
auth:
  mode: token
  admin_token_file: admin-token
store:
  block_cache_mib: 512
  write_buffer_mib: 256
logging:
  format: json
