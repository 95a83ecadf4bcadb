# Settings of Prometheus for a Quorate cluster. Printed by `quorate generate prometheus`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
  # Gives each alert a runbook_url: the address under which your Git server shows the files of Quorate's repository.
  # external_labels:
  #   quorate_docs_url: https://git.example.com/ops/quorate/blob/main

rule_files:
  - alerts.yml

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["alertmanager:9093"]

scrape_configs:
  - job_name: quorate   # the alerts and the dashboard look for this name
    # An open cluster needs none of the next three settings. Both files are beside this one.
    scheme: https
    tls_config: { ca_file: ca.pem }   # the output of `quorate access ca`
    authorization: { credentials_file: metrics.key }   # a key with the role viewer on `*`
    static_configs:
      # listen.metrics of each node. By default it is 127.0.0.1:9090: set it to an address that Prometheus can reach.
      - targets: ["broker-1:9090", "broker-2:9090", "broker-3:9090"]
        labels: { quorate_cluster: production }   # names the cluster in alerts and on the dashboard
