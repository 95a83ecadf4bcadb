# Three nodes with Prometheus, Alertmanager and Grafana, to try on one machine. The cluster is open, so ports are
# published on 127.0.0.1 only.
name: quorate

x-broker: &broker
  build: { context: ../.., dockerfile: cluster-configs/docker/Dockerfile }
  environment:
    QUORATE_CLUSTER_VOTERS: 1=broker-1:50052,2=broker-2:50052,3=broker-3:50052
  read_only: true
  cap_drop: [ALL]
  mem_limit: 2g
  cpus: 2
  restart: unless-stopped
  stop_grace_period: 1m

services:
  broker-1:
    <<: *broker
    command: server --host broker-1 --set node.id=1 --set node.client_address=127.0.0.1:50051
    ports: ["127.0.0.1:50051:50051"]
    volumes: ["broker-1:/data"]
  broker-2:
    <<: *broker
    command: server --host broker-2 --set node.id=2 --set node.client_address=127.0.0.1:50061
    ports: ["127.0.0.1:50061:50051"]
    volumes: ["broker-2:/data"]
  broker-3:
    <<: *broker
    command: server --host broker-3 --set node.id=3 --set node.client_address=127.0.0.1:50071
    ports: ["127.0.0.1:50071:50051"]
    volumes: ["broker-3:/data"]
  # Applies the file in RESOURCES, and exits.
  resources:
    build: { context: ../.., dockerfile: cluster-configs/docker/Dockerfile }
    command: apply -f /resources.toml --timeout 2m
    environment:
      QUORATE_SERVER: broker-1:50051,broker-2:50051,broker-3:50051
    depends_on:
      broker-1: { condition: service_healthy }
    healthcheck: { disable: true }
    read_only: true
    cap_drop: [ALL]
    volumes: ["${RESOURCES:-./resources.toml}:/resources.toml:ro"]
  prometheus:
    image: prom/prometheus:v3.5.0
    mem_limit: 1g
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["../prometheus:/etc/prometheus:ro"]
  alertmanager:
    image: prom/alertmanager:v0.28.1
    mem_limit: 256m
    ports: ["127.0.0.1:9093:9093"]
    volumes: ["./alertmanager.yaml:/etc/alertmanager/alertmanager.yml:ro"]
  grafana:
    image: grafana/grafana:12.1.0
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
