# A Prometheus configuration for one Walrus cluster. See docs/metrics.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Use one job per cluster. The alerts expect its name to begin with "walrus".
  - job_name: walrus
    static_configs:
      # The admin port of every node.
      - targets: ["walrus-1:8091", "walrus-2:8091", "walrus-3:8091"]
