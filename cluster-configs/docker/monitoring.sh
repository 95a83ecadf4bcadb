#!/bin/sh
# Writes the files of Prometheus to /data: its configuration, the alerts, the cluster's CA certificate and a key.
set -eu
cd /data
quorate generate prometheus >prometheus.yml
quorate generate alerts >alerts.yml
quorate access ca --timeout 2m >ca.pem
if [ ! -s metrics.key ]; then
    quorate access key create metrics --role viewer --on '*' >metrics.key
fi
