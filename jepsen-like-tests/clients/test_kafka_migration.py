"""Moves topics, group offsets and a share group over from a Kafka broker, by the steps of the guide."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, AcknowledgeType, KafkaException, ShareConsumer, TopicPartition
from confluent_kafka.admin import ConfigResource
from conftest import eventually, running
from kafka_clients import GUIDE, TIMEOUT, Kafka, free_port, jars, java, output, properties, tool

pytestmark = [pytest.mark.all_clients, pytest.mark.timeout(1800)]

TOOLS = {
    "kafka-topics.sh": "org.apache.kafka.tools.TopicCommand",
    "kafka-configs.sh": "org.apache.kafka.tools.ConfigCommand",
    "kafka-consumer-groups.sh": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
    "kafka-share-groups.sh": "org.apache.kafka.tools.consumer.group.ShareGroupCommand",
    "kafka-get-offsets.sh": "org.apache.kafka.tools.GetOffsetShell",
}

# The settings of Kafka's topics. MirrorMaker alone would copy only those of the first.
TOPICS = {
    "orders": {"retention.ms": "86400000"},
    "ledger": {},
    "profiles": {"cleanup.policy": "compact", "max.message.bytes": "20971520"},
    "stamped": {"message.timestamp.type": "LogAppendTime"},
    "jobs": {},
    "failed-jobs": {"errors.deadletterqueue.group.enable": "true"},
}

# The settings of the share group `workers`. It inherits its delivery limit from Kafka's broker.
SHARE_SETTINGS = (
    "share.auto.offset.reset=earliest,share.record.lock.duration.ms=45000,errors.deadletterqueue.topic.name=failed-jobs"
)
DELIVERY_LIMIT = 8

# The keys of the jobs that the share group releases. It finishes the jobs between them, so counting its lag back from
# the end would skip them.
UNFINISHED = [180, 190]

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
        "share.coordinator.state.topic.replication.factor": 1,
        "share.coordinator.state.topic.min.isr": 1,
        "share.coordinator.state.topic.num.partitions": 1,
        "group.share.delivery.count.limit": DELIVERY_LIMIT,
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
        script, *arguments, _, _ = self.command(f"> {file}")
        (self.directory / file).write_text(output(java(TOOLS[script], *arguments)))

    def run_script(self) -> None:
        """Runs the guide's shell script, with Kafka's tools and `quorate` on its path."""
        programs = self.directory / "bin"
        programs.mkdir()
        commands = {name: java(main) for name, main in TOOLS.items()} | {"quorate": self.cluster.command}
        for name, command in commands.items():
            (programs / name).write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
            (programs / name).chmod(0o755)

        [script] = re.findall(r"```sh\n(#!/bin/sh\n.*?)```", self.text, re.DOTALL)
        env = {**self.cluster.env, "PATH": f"{programs}:{os.environ['PATH']}"}
        output(["sh", "-c", script], cwd=self.directory, env=env)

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
    for deleted in source.admin.delete_records([TopicPartition(topic, 0, 30) for topic in ["orders", "jobs"]]).values():
        deleted.result(TIMEOUT)
    eventually(lambda: has_coordinator(source))
    source.consumer("billing").commit(offsets=[TopicPartition("orders", 0, 90), TopicPartition("orders", 1, 50)], asynchronous=False)
    assert source.committed("billing", "orders") == [90, 50]


def work(kafka: Kafka, count: int, unfinished: list[int]) -> list[int]:
    """Takes at least `count` jobs as a member of the share group, and returns their keys. Releases `unfinished`."""
    keys: set[int] = set()
    settings = {**kafka.settings, "group.id": "workers", "share.acknowledgement.mode": "explicit"}
    with ShareConsumer(settings) as member:

        def has_all() -> bool:
            for job in member.poll(1):
                assert not job.error(), job.error()
                key = int(job.key())
                keys.add(key)
                member.acknowledge(job, AcknowledgeType.RELEASE if key in unfinished else AcknowledgeType.ACCEPT)
            assert not any(member.commit_sync(TIMEOUT).values())
            return len(keys) >= count

        member.subscribe(["jobs"])
        eventually(has_all, lambda: sorted(keys))
    return sorted(keys)


def begin_share_group(source: Kafka) -> None:
    """Leaves the share group with two released jobs and a new one in partition 0. It finishes partition 1."""
    tool(source, "ConfigCommand", f"--alter --entity-type groups --entity-name workers --add-config {SHARE_SETTINGS}")
    work(source, 170, UNFINISHED)
    source.produce("jobs", [{"key": "200", "value": "tea", "partition": 0}])


def contents(kafka):
    return {topic: [(it.partition(), it.key(), it.value(), it.headers(), it.timestamp()[1]) for it in kafka.read(topic)] for topic in TOPICS}


def policy(kafka, topic):
    """Returns a topic's number of partitions, and the settings that decide what it keeps."""
    resource = ConfigResource("topic", topic)
    settings = kafka.admin.describe_configs([resource])[resource].result(TIMEOUT)
    retention = ["retention.ms", "retention.bytes"]
    return len(kafka.partitions(topic)), {it: settings[it].value for it in ["cleanup.policy", "message.timestamp.type", *retention]}


def test_records_settings_group_offsets_and_unfinished_jobs_arrive(cluster, source, tmp_path):
    turn_off_automatic_creation(cluster)
    target, guide = Kafka(cluster.servers), Guide(source, cluster, tmp_path)
    fill(source)
    begin_share_group(source)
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

    guide.run_script()
    [subscription] = cluster.json("subscription", "get", "workers.jobs")
    settings = [subscription[it] for it in ["ack_deadline", "max_attempts", "dead_letter_topic"]]
    assert settings == ["45s", DELIVERY_LIMIT, "failed-jobs"]
    described = tool(target, "ConfigCommand", "--describe --entity-type groups --entity-name workers")
    assert "share.auto.offset.reset=earliest" in described
    # Kafka's start offset may lie before the first unfinished job. In its partition 0, a job's key is twice its offset.
    [start] = re.findall(r"jobs +0 +(\d+)", (tmp_path / "starts.txt").read_text())
    jobs = list(range(2 * max(int(start), 30), 202, 2))
    assert {*UNFINISHED, 200} <= set(jobs) and subscription["backlog_messages"] == len(jobs)
    assert work(target, len(jobs), []) == jobs

    target.produce("stamped", [{"value": "cake", "partition": 1, "timestamp": 1}])
    kind, stamped_ms = target.read("stamped")[-1].timestamp()
    assert kind == TIMESTAMP_LOG_APPEND_TIME and stamped_ms > 1
