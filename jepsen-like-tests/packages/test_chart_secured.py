"""The chart's default release, which is secured: its certificates, its keys, and the pods that need them."""

import json
import shutil
import sys
from pathlib import Path

import pytest
import yaml
from containers import eventually, run
from releases import Release, render

# Both programs take the address, the CA certificate's file, and the key.
LIBRDKAFKA = """
import sys
from confluent_kafka import Producer

_, address, ca, key = sys.argv
login = {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN", "sasl.username": "shop", "sasl.password": key}
producer = Producer({"bootstrap.servers": address, "ssl.ca.location": ca, **login})
producer.produce("orders", "librdkafka")
assert producer.flush(60) == 0
"""
GOOGLE = """
import os, sys

_, address, os.environ["GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"], key = sys.argv
from google.cloud import pubsub_v1
from google.oauth2.credentials import Credentials

client = pubsub_v1.PublisherClient(credentials=Credentials(key), client_options={"api_endpoint": address})
client.publish("projects/default/topics/orders", b"google").result(60)
"""


def test_foreign_clients_connect_to_the_service(network):
    release = Release(network, r"replicas=1,founders=1,settings.tls\.names=bus.example.com")
    (broker,) = release.start_brokers(1)
    names = ["bus", "bus.shop", "bus.shop.svc", "bus.shop.svc.cluster.local", "bus-nodes", "bus.example.com"]
    broker.add_names(*names, "other")
    broker.quorate("topic", "create", "orders")
    key = broker.run("quorate", "access", "key", "create", "shop", "--role=publisher", "--on=orders").strip()
    ca = release.wait_for(release.config_map("bus-ca") / "ca.pem")
    client = network.host("client")

    def curl(name):
        url = f"https://{name}:50051/v1/topics/orders:send"
        client.run_outside("curl", "--fail-with-body", "--cacert", ca, "--oauth2-bearer", key, url, "-d", name)

    for name in names:
        curl(name)
    with pytest.raises(AssertionError, match="subject name"):
        curl("other")
    # Browsers, and clients on the same machine, are served only under the node's own names.
    local = ["--resolve", "bus:50051:127.0.0.1", "--cacert", ca, "--oauth2-bearer", key]
    broker.run_outside("curl", "--fail-with-body", *local, "https://bus:50051/v1/access/caller")

    java = shutil.copytree(Path(__file__).with_name("kafka"), network.folder / "kafka")
    run("mvn", "-q", "-f", java / "pom.xml", "enforcer:enforce", "dependency:copy-dependencies", "-DoutputDirectory=libs")
    client.run_outside("java", "-cp", java / "libs/*", java / "Produce.java", "bus:50051", ca, key)
    for program in [LIBRDKAFKA, GOOGLE]:
        client.run_outside(sys.executable, "-c", program, "bus:50051", ca, key)
    stored = broker.run("quorate", "read", "orders", "--exit", "-o", "raw")
    assert stored.split() == [*names, "java", "librdkafka", "google"]


def test_prometheus_scrapes_as_the_service_monitor_says(network):
    release = Release(network, "replicas=1,founders=1,monitoring.enabled=true")
    (broker,) = release.start_brokers(1)
    (endpoint,) = release.objects["ServiceMonitor", "bus"]["spec"]["endpoints"]
    ca = endpoint["tlsConfig"]["ca"]["configMap"]
    key = endpoint["authorization"]["credentials"]
    job = {
        "job_name": "quorate",
        "scheme": endpoint["scheme"],
        "tls_config": {
            "ca_file": str(release.wait_for(release.config_map(ca["name"]) / ca["key"])),
            "server_name": endpoint["tlsConfig"]["serverName"],
        },
        "authorization": {"credentials_file": str(release.wait_for(release.secret(key["name"]) / key["key"]))},
        "static_configs": [{"targets": [f"{broker.address}:9090"]}],
    }
    config = network.folder / "prometheus.yml"
    config.write_text(yaml.dump({"global": {"scrape_interval": "1s"}, "scrape_configs": [job]}))
    network.wait_for_prometheus(config, targets=1)
    with pytest.raises(AssertionError, match="40[13]"):
        network.host("prometheus").run("curl", "--fail", f"{broker.address}:9090/metrics")


def test_the_published_files_follow_a_revocation_and_a_rotation(network):
    release = Release(network, "replicas=1,founders=1")
    (broker,) = release.start_brokers(1)
    ca = release.config_map("bus-ca") / "ca.pem"
    key = release.secret("bus-credentials") / "test.key"
    release.helm_test()
    before = [ca.read_text(), key.read_text()]

    broker.quorate("access", "key", "revoke", "chart.test")
    broker.run("quorate", "access", "ca", "rotate")

    def is_announced():
        assert ca.read_text().count("BEGIN") == 2

    def is_replaced():
        assert before[0] not in ca.read_text() and key.read_text() != before[1]

    eventually(is_announced)
    eventually(lambda: broker.run("quorate", "access", "ca", "rotate", "--finish"))
    eventually(is_replaced)
    release.helm_test()

    grants = {(it["caller"], it["role"], it["pattern"]) for it in broker.quorate("access", "ls")}
    assert grants == {
        ("key:admin", "admin", "*"),
        ("key:chart.backup", "reader", "*"),
        ("key:chart.backup", "operator", "*"),
        ("key:chart.declared", "owner", "*"),
        ("key:chart.metrics", "viewer", "*"),
        ("key:chart.test", "owner", "helm-test-*"),
    }


def test_a_restart_keeps_the_published_keys(network):
    release = Release(network, "replicas=1,founders=1")
    (broker,) = release.start_brokers(1)
    files = release.secret("bus-credentials")
    release.wait_for(files / "metrics.key")
    before = {file.name: file.read_text() for file in files.iterdir()}
    broker.kill()
    (files / "metrics.key").unlink()
    del before["metrics.key"]

    release.start_brokers(1)
    # The sidecar publishes this key last.
    release.wait_for(files / "metrics.key")
    assert {name: (files / name).read_text() for name in before} == before


@pytest.mark.parametrize("part", ["StatefulSet", "Deployment"])
@pytest.mark.parametrize("is_known", [True, False], ids=["current", "0.5.0"])
def test_new_settings_reach_only_an_image_that_knows_them(tmp_path, part, is_known):
    template = "insecure = false trusted_proxies = []" if is_known else "found = false"
    program = tmp_path / "quorate"
    program.write_text(f'#!/bin/sh\nif [ "$2" = template ]; then echo "{template}"; else echo "$@"; fi\n')
    program.chmod(0o755)
    settings = r"settings.tls\.trusted_proxies=10.0.0.0/8,settings.blobs\.accept_exposure=true"
    objects = render("insecure=true,secret=keys,gateway.enabled=true", settings)
    pod = objects[part, "bus" if part == "StatefulSet" else "bus-gateway"]["spec"]["template"]
    (container,) = pod["spec"]["containers"]
    variables = [f"{it['name']}={it.get('value', 'bus-1')}" for it in container["env"]]
    start = ["sh", "-c", objects["ConfigMap", "bus"]["data"]["start.sh"]]
    command = start if part == "StatefulSet" else container["command"]

    started = run("env", "-i", f"PATH={tmp_path}:/usr/bin:/bin", *variables, *command)

    assert ("--set tls.trusted_proxies=10.0.0.0/8" in started) == is_known
    assert ("--set cluster.insecure=true" in started) == (is_known and part == "StatefulSet")
    assert ("--set blobs.accept_exposure=true" in started) == (is_known and part == "StatefulSet")
    assert not [name for name in ["TLS", "BLOBS", "CLUSTER_INSECURE"] if f"QUORATE_{name}" in json.dumps(pod)]


def test_an_open_release_loses_nothing_if_its_pods_start_without_insecure(network):
    """A tool that renders the chart without `lookup` can't refuse the upgrade, so the broker does."""
    release = Release(network, "replicas=1,founders=1,insecure=true")
    (broker,) = release.start_brokers(1)
    broker.run("sh", "-ec", "quorate topic create books; quorate pub books one")
    broker.kill()
    open_env = dict(broker.env)

    release.upgrade("insecure=false")
    pod = release.objects["StatefulSet", "bus"]["spec"]["template"]
    assert release.start(broker.data.name, pod).process.wait() == 1
    broker.kill()

    broker.env = open_env
    release.upgrade("insecure=true")
    release.start_brokers(1)
    assert broker.run("quorate", "read", "books", "--exit", "-o", "raw") == "one\n"
