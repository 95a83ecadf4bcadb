import json
from pathlib import Path

import pytest
import yaml
from containers import CONFIGS, run


def publish_and_read(client, publish_at, read_at):
    client.run("curl", "--fail-with-body", f"{publish_at}:50051/v1/topics", "--json", '{"name": "books"}')
    client.run("curl", "--fail-with-body", f"{publish_at}:50051/v1/topics/books:send", "-d", "hello")
    assert "hello" in client.run("curl", "--fail-with-body", f"{read_at}:50051/v1/topics/books:read?start.last=1&stop_at_end=true")


def test_without_arguments_it_is_a_cluster_of_one(image, network):
    broker = network.host("broker")
    assert broker.run("id", "-u") == "10001\n"
    with pytest.raises(AssertionError, match="Read-only"):
        broker.run("touch", "/tmp/file")
    with pytest.raises(AssertionError):
        broker.run(*image.config["Healthcheck"]["Test"][1:])
    broker.start(*image.config["Entrypoint"], *image.config["Cmd"])
    broker.wait_until_healthy()
    publish_and_read(network.host("client"), "broker", "broker")


def test_the_brokers_of_compose_form_a_cluster_that_prometheus_reaches(image, network):
    services = json.loads(run("docker-compose", "-f", CONFIGS / "docker/compose.yaml", "config", "--format=json"))["services"]
    assert all(Path(it["source"]).exists() for name in ["prometheus", "alertmanager", "grafana"] for it in services[name]["volumes"])
    brokers = {name: network.host(name) for name, service in services.items() if "ports" in service and "build" in service}
    for name, broker in brokers.items():
        broker.env |= services[name]["environment"]
        broker.start(*image.config["Entrypoint"], *services[name]["command"])
    for broker in brokers.values():
        broker.wait_until_healthy()
    publish_and_read(network.host("client"), "broker-1", "broker-3")
    job, service = network.host("resources"), services["resources"]
    job.env |= service["environment"]
    job.mounts |= {it["target"]: Path(it["source"]) for it in service["volumes"]}
    assert "created topic hello" in job.run(*image.config["Entrypoint"], *service["command"])
    scraping = yaml.safe_load((CONFIGS / "prometheus/prometheus.yml").read_text())["scrape_configs"][0]
    for target in scraping["static_configs"][0]["targets"]:
        assert "quorate_build_info" in network.host("prometheus").run("curl", f"{target}/metrics")
