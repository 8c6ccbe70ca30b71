# A Prometheus configuration for one Walrus cluster. See docs/reference/metrics.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Use one job per cluster. The alerts expect its name to begin with "walrus".
  - job_name: walrus
    # In secure mode, add the lines below. The user needs Describe on the cluster, and on the topics and groups whose
    # metrics it should get.
    # scheme: https
    # tls_config:
    #   ca_file: /etc/prometheus/walrus-ca.pem
    # basic_auth:
    #   username: prometheus
    #   password_file: /etc/prometheus/walrus.password
    static_configs:
      # The admin port of every node.
      - targets: ["walrus-1:8091", "walrus-2:8091", "walrus-3:8091"]
