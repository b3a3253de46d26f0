# A production cluster on three machines. Use the same file on each: `wheelsched serve -c three-machines.yaml --node n1` (or n2, n3).
# Run it in a directory that has the certificate and token files below; docs/operate/deploying.md shows how to create them.
cluster:
  name: production
  nodes:
    - {id: n1, http: "10.0.0.1:8080", peer: "10.0.0.1:7080"}
    - {id: n2, http: "10.0.0.2:8080", peer: "10.0.0.2:7080"}
    - {id: n3, http: "10.0.0.3:8080", peer: "10.0.0.3:7080"}
  tls: {cert_file: tls.pem, key_file: tls.key, ca_file: ca.pem}
node:
  data_dir: data/{id}
http:
  tls: {cert_file: tls.pem, key_file: tls.key}
auth:
  mode: token
  admin_token_file: admin-token
logging:
  format: json
