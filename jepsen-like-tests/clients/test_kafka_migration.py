"""Moves topics and group offsets over from a Kafka broker, with the commands and settings of the guide."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, KafkaException, TopicPartition
from confluent_kafka.admin import ConfigResource
from conftest import eventually, running
from kafka_clients import GUIDE, TIMEOUT, Kafka, free_port, jars, java, output, properties

pytestmark = [pytest.mark.all_clients, pytest.mark.timeout(1800)]

TOOLS = {
    "kafka-topics.sh": "org.apache.kafka.tools.TopicCommand",
    "kafka-configs.sh": "org.apache.kafka.tools.ConfigCommand",
    "kafka-consumer-groups.sh": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
}

# The settings of Kafka's topics. MirrorMaker alone would copy only those of the first.
TOPICS = {
    "orders": {"retention.ms": "86400000"},
    "ledger": {},
    "profiles": {"cleanup.policy": "compact", "max.message.bytes": "20971520"},
    "stamped": {"message.timestamp.type": "LogAppendTime"},
}

# The difference that remains, as a row of the table that `import` and `compare` print.
CAPPED = ["profiles", "max.message.bytes", "20971520", "16777216"]


@pytest.fixture
def source(tmp_path_factory):
    """Clients of one Kafka broker, whose topics keep their records for ever by default."""
    directory, client, controller = tmp_path_factory.mktemp("kafka"), f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    settings = {
        "process.roles": "broker,controller",
        "node.id": 1,
        "controller.quorum.voters": f"1@{controller}",
        "controller.listener.names": "CONTROLLER",
        "listeners": f"PLAINTEXT://{client},CONTROLLER://{controller}",
        "log.dirs": directory / "data",
        "log.retention.hours": -1,
        "offsets.topic.replication.factor": 1,
        "offsets.topic.num.partitions": 1,
    }
    config = properties(directory / "server.properties", settings)
    output(java("kafka.tools.StorageTool", "format", "--cluster-id", "cXVvcmF0ZS1zb3VyY2UxMg", "--config", config))
    with running(java("kafka.Kafka", config), directory, None):
        kafka = Kafka([client])
        eventually(lambda: kafka.admin.list_topics(timeout=300).brokers)
        yield kafka


def turn_off_automatic_creation(cluster):
    for node in cluster.json("dev", "status"):
        config = Path(node["config"])
        config.write_text(config.read_text().replace("[kafka]\n", "[kafka]\nauto_create_topics = false\n"))
    cluster.run("dev", "restart", "all")


class Guide:
    """Runs the steps of the guide in a directory."""

    def __init__(self, source, cluster, directory):
        self.cluster, self.directory = cluster, directory
        self.text = GUIDE.read_text().partition("## Move over from Kafka")[2]
        addresses = {"kafka-1:9092": source.servers, "quorate-1:50051": ",".join(cluster.servers), ":8083": f":{free_port()}"}
        for printed, actual in addresses.items():
            self.text = self.text.replace(printed, actual)

    def blocks(self, language):
        return "".join(re.findall(rf"```{language}\n(.*?)```", self.text, re.DOTALL))

    def command(self, text):
        """Returns the words of the first command that contains a text."""
        return shlex.split(next(it for it in self.blocks("sh").splitlines() if text in it))

    def save(self, file):
        tool, *arguments, _, _ = self.command(f"> {file}")
        (self.directory / file).write_text(output(java(TOOLS[tool], *arguments)))

    def quorate(self, text, exit_code):
        """Returns the words of each line that the command prints."""
        command = [*self.cluster.command, *self.command(text)[1:]]
        done = subprocess.run(command, cwd=self.directory, env=self.cluster.env, capture_output=True, text=True, check=False)
        assert done.returncode == exit_code, done.stdout + done.stderr
        return [it.split() for it in done.stdout.splitlines()]

    def mirror_maker(self):
        (self.directory / "mm2.properties").write_text(self.blocks("properties"))
        home = jars("mirror-maker", self.directory)
        return running(java("org.apache.kafka.connect.mirror.MirrorMaker", "mm2.properties", home=home), home, None)


def has_coordinator(source):
    """Kafka creates its topic of offsets for the first request, and refuses requests until it has loaded that."""
    try:
        return source.committed("billing", "orders") == [None, None]
    except KafkaException:
        return False


def fill(source):
    for topic, settings in TOPICS.items():
        source.create(topic, 2, settings)
        source.produce(topic, [{"key": str(it), "value": "tea", "headers": {"n": b"\xff"}, "partition": it % 2} for it in range(200)])
    # The record fits the limit of `ledger` only while it is compressed.
    for topic, codec in [("ledger", "gzip"), ("profiles", "none")]:
        source.produce(topic, [{"key": "large", "value": bytes(2 << 20)}], {"compression.type": codec, "message.max.bytes": 4 << 20})
    # After this, the copies have other offsets than the originals.
    [deleted] = source.admin.delete_records([TopicPartition("orders", 0, 30)]).values()
    deleted.result(TIMEOUT)
    eventually(lambda: has_coordinator(source))
    source.consumer("billing").commit(offsets=[TopicPartition("orders", 0, 90), TopicPartition("orders", 1, 50)], asynchronous=False)
    assert source.committed("billing", "orders") == [90, 50]


def contents(kafka):
    return {topic: [(it.partition(), it.key(), it.value(), it.headers(), it.timestamp()[1]) for it in kafka.read(topic)] for topic in TOPICS}


def policy(kafka, topic):
    """Returns a topic's number of partitions, and the settings that decide what it keeps."""
    resource = ConfigResource("topic", topic)
    settings = kafka.admin.describe_configs([resource])[resource].result(TIMEOUT)
    retention = ["retention.ms", "retention.bytes"]
    return len(kafka.partitions(topic)), {it: settings[it].value for it in ["cleanup.policy", "message.timestamp.type", *retention]}


def test_records_settings_and_group_offsets_arrive(cluster, source, tmp_path):
    turn_off_automatic_creation(cluster)
    target, guide = Kafka(cluster.servers), Guide(source, cluster, tmp_path)
    fill(source)
    assert target.producer().list_topics("orders", TIMEOUT).topics["orders"].error

    guide.save("topics.txt")
    guide.save("configs.txt")
    assert guide.quorate("kafka compare", 3)[1:] == [[it, "topic", "exists", "missing"] for it in sorted(TOPICS)]
    *created, _, difference = guide.quorate("kafka import", 3)
    assert (created, difference) == ([["created", "topic", it] for it in sorted(TOPICS)], CAPPED)

    originals = contents(source)
    with guide.mirror_maker() as printed:
        eventually(lambda: printed() is not None and contents(target) == originals, seconds=300)

    assert ["stamped", "message.timestamp.type", "LogAppendTime", "CreateTime"] in guide.quorate("kafka compare", 3)
    guide.quorate("--finish", 3)
    assert guide.quorate("kafka compare", 3)[1:] == [CAPPED]
    cluster.run("kafka", "compare", str(tmp_path / "topics.txt"), str(tmp_path / "configs.txt"), "--exclude", "profiles")
    for topic in TOPICS:
        assert policy(target, topic) == policy(source, topic), topic
    assert contents(target) == originals

    guide.save("offsets.txt")
    guide.quorate("group seek", 0)
    assert target.committed("billing", "orders") == [60, 50]

    target.produce("stamped", [{"value": "cake", "partition": 1, "timestamp": 1}])
    kind, stamped_ms = target.read("stamped")[-1].timestamp()
    assert kind == TIMESTAMP_LOG_APPEND_TIME and stamped_ms > 1
