import json
from pathlib import Path

import pytest
from containers import CONFIGS, eventually, run


def publish_and_read(client, publish_at, read_at, ca, key):
    curl = ["curl", "--fail-with-body", "--cacert", ca]
    with pytest.raises(AssertionError, match="401"):
        client.run_outside(*curl, f"https://{publish_at}:50051/v1/topics")
    curl += ["--oauth2-bearer", key.read_text().strip()]
    client.run_outside(*curl, f"https://{publish_at}:50051/v1/topics", "--json", '{"name": "books"}')
    client.run_outside(*curl, f"https://{publish_at}:50051/v1/topics/books:send", "-d", "hello")
    assert "hello" in client.run_outside(*curl, f"https://{read_at}:50051/v1/topics/books:read?start.last=1&stop_at_end=true")


def test_without_arguments_it_is_a_secured_cluster_of_one(image, network):
    broker = network.host("broker")
    assert broker.run("id", "-u") == "10001\n"
    with pytest.raises(AssertionError, match="Read-only"):
        broker.run("touch", "/tmp/file")
    with pytest.raises(AssertionError):
        broker.run(*image.config["Healthcheck"]["Test"][1:])
    broker.start(*image.config["Entrypoint"], *image.config["Cmd"])
    broker.wait_until_healthy()
    eventually(lambda: broker.run("test", "-s", "/data/node/ca.pem"))
    publish_and_read(broker, "127.0.0.1", "localhost", broker.data / "node/ca.pem", broker.data / "node/admin.key")
    report = broker.run(*image.config["Entrypoint"], "server", "check", *image.config["Cmd"][1:], "--set=node.data_dir=/data/other")
    assert 'kafka.initial_rebalance_delay_ms = "0' in report and 'storage.max_reserve_bytes = "256MiB"   # flag' in report
    with pytest.raises(AssertionError, match="TLS_REQUIRED"):
        network.host("client").run("curl", "--fail-with-body", "broker:50051/v1/topics")


def test_the_services_of_compose_form_a_secured_cluster_that_prometheus_scrapes(image, network):
    services = json.loads(run("docker-compose", "-f", CONFIGS / "docker/compose.yaml", "config", "--format=json"))["services"]
    assert all(Path(it["source"]).exists() for name in ["alertmanager", "grafana"] for it in services[name]["volumes"])
    # A named volume starts as a copy of the image's /data, as the directory of a host does.
    volumes = {name: network.host(name).data for name in ["admin", "monitoring", "broker-1", "broker-2", "broker-3"]}

    def prepare(name):
        """Returns a service's container and its command."""
        service = services[name]
        shared = service.get("network_mode", "").removeprefix("service:")
        host = network.host(shared).sidecar() if shared else network.host(name)
        host.env |= service.get("environment", {})
        host.mounts |= {it["target"]: volumes.get(it["source"], Path(it["source"])) for it in service["volumes"]}
        command = [*(service.get("entrypoint") or image.config["Entrypoint"]), *service["command"]]
        return host, [word.replace("$$", "$") for word in command]

    def finish(name):
        host, command = prepare(name)
        return host.run(*command)

    finish("admin-key")
    brokers = [prepare(f"broker-{number}") for number in [1, 2, 3]]
    for broker, command in brokers:
        broker.start(*command)
    for broker, _ in brokers:
        broker.wait_until_healthy()
    # Every `up` repeats these services.
    for name in ["monitoring", "admin-key", "monitoring"]:
        finish(name)
    assert "created topic hello" in finish("resources")

    files = [volumes["monitoring"] / "ca.pem", volumes["admin"] / "admin.key"]
    publish_and_read(network.host("client"), "broker-1", "broker-3", *files)
    assert "--config.file=/monitoring/prometheus.yml" in services["prometheus"]["command"]
    network.wait_for_prometheus(volumes["monitoring"] / "prometheus.yml", targets=3)
