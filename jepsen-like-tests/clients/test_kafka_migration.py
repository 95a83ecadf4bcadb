"""Moves topics and group offsets over from a Kafka broker, with the steps and settings of the guide."""

import re
import shutil

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import ConfigResource
from conftest import eventually, running
from kafka_clients import GUIDE, PROGRAMS, TIMEOUT, Kafka, free_port, java, output, properties

pytestmark = [pytest.mark.all_clients, pytest.mark.timeout(1800)]


@pytest.fixture
def source(tmp_path_factory):
    """Clients of one Kafka broker."""
    directory, client, controller = tmp_path_factory.mktemp("kafka"), f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    settings = {
        "process.roles": "broker,controller",
        "node.id": 1,
        "controller.quorum.voters": f"1@{controller}",
        "controller.listener.names": "CONTROLLER",
        "listeners": f"PLAINTEXT://{client},CONTROLLER://{controller}",
        "log.dirs": directory / "data",
        "offsets.topic.replication.factor": 1,
        "offsets.topic.num.partitions": 1,
    }
    config = properties(directory / "server.properties", settings)
    output(java("kafka.tools.StorageTool", "format", "--cluster-id", "cXVvcmF0ZS1zb3VyY2UxMg", "--config", config))
    with running(java("kafka.Kafka", config), directory, None):
        kafka = Kafka([client])
        eventually(lambda: kafka.admin.list_topics(timeout=300).brokers)
        yield kafka


def contents(kafka):
    return [(it.partition(), it.key(), it.value(), it.headers(), it.timestamp()) for it in kafka.read("orders")]


def test_records_settings_and_group_offsets_arrive(cluster, source, tmp_path):
    target = Kafka(cluster.servers)
    source.create("orders", 2, {"retention.ms": "86400000"})
    source.produce("orders", [{"key": str(it), "value": "tea", "headers": {"n": b"\xff"}, "partition": it % 2} for it in range(200)])
    # After this, the copies have other offsets than the originals.
    [deleted] = source.admin.delete_records([TopicPartition("orders", 0, 30)]).values()
    deleted.result(TIMEOUT)
    # The first call waits until Kafka has created its topic of offsets.
    assert source.committed("billing", "orders") == [None, None]
    source.consumer("billing").commit(offsets=[TopicPartition("orders", 0, 90), TopicPartition("orders", 1, 50)], asynchronous=False)
    assert source.committed("billing", "orders") == [90, 50]

    [settings] = [it for it in re.findall(r"```properties\n(.*?)```", GUIDE.read_text(), re.DOTALL) if "clusters" in it]
    for printed, actual in {"kafka-1:9092": source.servers, "quorate-1:50051": target.servers, ":8083": f":{free_port()}"}.items():
        settings = settings.replace(printed, actual)
    (tmp_path / "mm2.properties").write_text(settings)
    shutil.copy(PROGRAMS / "mirror-maker/pom.xml", tmp_path)
    output(["mvn", "-q", "dependency:copy-dependencies", "-DoutputDirectory=libs"], cwd=tmp_path)
    with running(java("org.apache.kafka.connect.mirror.MirrorMaker", "mm2.properties", home=tmp_path), tmp_path, None) as printed:
        eventually(lambda: printed() is not None and "orders" in target.admin.list_topics(timeout=TIMEOUT).topics, seconds=300)
        eventually(lambda: contents(target) == contents(source))

    describe = ["--bootstrap-server", source.servers, "--describe", "--all-groups"]
    (tmp_path / "offsets.txt").write_text(output(java("org.apache.kafka.tools.consumer.group.ConsumerGroupCommand", *describe)))
    cluster.run("group", "seek", "--file", str(tmp_path / "offsets.txt"), "--by-lag")
    assert target.committed("billing", "orders") == [60, 50]
    resource = ConfigResource("topic", "orders")
    assert target.admin.describe_configs([resource])[resource].result(TIMEOUT)["retention.ms"].value == "86400000"
