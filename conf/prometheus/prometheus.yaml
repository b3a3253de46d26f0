# Scrapes the three nodes of conf/cluster.yaml:  prometheus --config.file conf/prometheus/prometheus.yaml
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: wheelsched
    static_configs:
      - targets: ["127.0.0.1:8081", "127.0.0.1:8082", "127.0.0.1:8083"]
    # With TLS, and a cluster token that has the scope `monitor`:
    # scheme: https
    # tls_config: {ca_file: /etc/prometheus/wheelsched-ca.pem}
    # authorization: {credentials_file: /etc/prometheus/wheelsched-token}
