# For `examples/order_service`, with a service on port 8080:
#
#   prometheus --config.file=docs/observability/prometheus/prometheus.yml --storage.tsdb.path=/tmp/distlock-prometheus
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: order-service
    static_configs:
      - targets: ["127.0.0.1:8080"]
