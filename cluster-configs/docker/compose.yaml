# A secured cluster of three nodes with Prometheus, Alertmanager and Grafana, to try on one machine. The last three
# need no login, so ports are published on 127.0.0.1 only.
name: quorate

x-job: &job
  build: { context: ../.., dockerfile: cluster-configs/docker/Dockerfile }
  healthcheck: { disable: true }
  read_only: true
  cap_drop: [ALL]

x-broker: &broker
  build: { context: ../.., dockerfile: cluster-configs/docker/Dockerfile }
  depends_on:
    admin-key: { condition: service_completed_successfully }
  environment:
    QUORATE_CLUSTER_VOTERS: 1=broker-1:50052,2=broker-2:50052,3=broker-3:50052
    QUORATE_CLUSTER_ADMIN_KEY_FILE: /admin/admin.key
    QUORATE_TLS_NAMES: localhost
  read_only: true
  cap_drop: [ALL]
  mem_limit: 2g
  cpus: 2
  restart: unless-stopped
  stop_grace_period: 1m

services:
  # Creates the administrator's key unless it exists, and exits.
  admin-key:
    <<: *job
    entrypoint: [sh, -ec]
    command:
      - |
        umask 077
        [ -s /data/admin.key ] || echo "qk_$$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')" > /data/admin.key
    volumes: ["admin:/data"]
  broker-1:
    <<: *broker
    command: server --host broker-1 --set node.id=1 --set node.client_address=127.0.0.1:50051
    ports: ["127.0.0.1:50051:50051"]
    volumes: ["broker-1:/data", "admin:/admin:ro"]
  broker-2:
    <<: *broker
    command: server --host broker-2 --set node.id=2 --set node.client_address=127.0.0.1:50061
    ports: ["127.0.0.1:50061:50051"]
    volumes: ["broker-2:/data", "admin:/admin:ro"]
  broker-3:
    <<: *broker
    command: server --host broker-3 --set node.id=3 --set node.client_address=127.0.0.1:50071
    ports: ["127.0.0.1:50071:50051"]
    volumes: ["broker-3:/data", "admin:/admin:ro"]
  # Writes the files of Prometheus, and exits. It shares a node's loopback, so that it needs no CA certificate yet.
  monitoring:
    <<: *job
    entrypoint: [sh]
    command: [/monitoring.sh]
    network_mode: service:broker-1
    environment: { QUORATE_SERVER: "127.0.0.1:50051", QUORATE_KEY_FILE: /admin/admin.key }
    depends_on:
      broker-1: { condition: service_healthy }
    volumes: ["monitoring:/data", "admin:/admin:ro", "./monitoring.sh:/monitoring.sh:ro"]
  # Applies the file in RESOURCES, and exits.
  resources:
    <<: *job
    command: apply -f /resources.toml --timeout 2m
    environment:
      QUORATE_SERVER: broker-1:50051,broker-2:50051,broker-3:50051
      QUORATE_KEY_FILE: /admin/admin.key
      QUORATE_CA_FILE: /monitoring/ca.pem
    depends_on:
      monitoring: { condition: service_completed_successfully }
    volumes: ["${RESOURCES:-./resources.toml}:/resources.toml:ro", "admin:/admin:ro", "monitoring:/monitoring:ro"]
  prometheus:
    image: prom/prometheus:v3.17.1
    command: [--config.file=/monitoring/prometheus.yml, --storage.tsdb.path=/prometheus]
    depends_on:
      monitoring: { condition: service_completed_successfully }
    mem_limit: 1g
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["monitoring:/monitoring:ro"]
  alertmanager:
    image: prom/alertmanager:v0.35.1
    mem_limit: 256m
    ports: ["127.0.0.1:9093:9093"]
    volumes: ["./alertmanager.yaml:/etc/alertmanager/alertmanager.yml:ro"]
  grafana:
    image: grafana/grafana:13.2.3
    mem_limit: 1g
    environment: { GF_AUTH_ANONYMOUS_ENABLED: "true" }
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ../grafana:/dashboards:ro
      - ./grafana-dashboards.yaml:/etc/grafana/provisioning/dashboards/quorate.yaml:ro
      - ./grafana-datasources.yaml:/etc/grafana/provisioning/datasources/quorate.yaml:ro

volumes:
  broker-1:
  broker-2:
  broker-3:
  admin:
  monitoring:
