# Scrapes the three nodes of this directory, and evaluates Quorate's alerts. Over loopback, that needs no key.
# `quorate generate prometheus` prints a configuration for other machines, with TLS and a key.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml   # written by `quorate generate alerts`

# Prometheus notifies nobody by itself. Name your Alertmanager here.
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: ["alertmanager:9093"]

scrape_configs:
  - job_name: quorate   # the alerts and the dashboard look for this name
    static_configs:
      - targets: ["127.0.0.1:9310", "127.0.0.1:9320", "127.0.0.1:9330"]   # listen.metrics of each node
        labels: { quorate_cluster: production }   # names the cluster in alerts and on the dashboard
