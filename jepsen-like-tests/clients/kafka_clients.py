"""Calls of confluent-kafka and of Kafka's Java programs that several test files use.

KAFKA_HOME names a directory with Kafka's jars in `libs`, and the programs of `kafka-programs/java` in `classes`.
"""

import os
import re
import shutil
import socket
import subprocess
import time
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

GUIDE = Path(__file__).parents[2] / "docs/guides/kafka.md"
PROGRAMS = Path(__file__).parent / "kafka-programs"

# Seconds that a call may take on a busy machine.
TIMEOUT = 60


class Kafka:
    """Clients of one cluster."""

    def __init__(self, servers, settings=None):
        self.servers = ",".join(servers)
        self.settings = {"bootstrap.servers": self.servers, **(settings or {})}
        self.admin = AdminClient(self.settings)

    def producer(self, settings=None):
        return Producer({**self.settings, "enable.idempotence": True, **(settings or {})})

    def consumer(self, group, settings=None):
        defaults = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        return Consumer({**self.settings, **defaults, "fetch.wait.max.ms": 100, **(settings or {})})

    def create(self, topic, partitions=1, config=None):
        self.admin.create_topics([NewTopic(topic, partitions, config=config or {})])[topic].result(TIMEOUT)

    def produce(self, topic, records, settings=None):
        """Each record is a dict with arguments of `Producer.produce`."""
        producer, errors = self.producer(settings), []
        for record in records:
            producer.produce(topic, **record, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(TIMEOUT) == 0 and not any(errors), errors

    def partitions(self, topic):
        return self.admin.list_topics(topic, TIMEOUT).topics[topic].partitions

    def read(self, topic, isolation="read_committed"):
        """Returns the messages up to the end of each partition, ordered by partition and offset."""
        consumer = self.consumer(f"{topic}-reader", {"enable.partition.eof": True, "isolation.level": isolation})
        unfinished, messages, deadline = set(self.partitions(topic)), [], time.monotonic() + TIMEOUT
        consumer.assign([TopicPartition(topic, it, -2) for it in unfinished])
        while unfinished:
            assert time.monotonic() < deadline, f"partitions {unfinished} of {topic} have no end"
            message = consumer.poll(1)
            if message is None:
                continue
            if message.error():
                assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
                unfinished.discard(message.partition())
            else:
                messages.append(message)
        consumer.close()
        return sorted(messages, key=lambda it: (it.partition(), it.offset()))

    def committed(self, group, topic):
        """Returns the group's offset in each partition, or None."""
        # The call of librdkafka's admin client crashes the process if the coordinator has moved.
        consumer = self.consumer(group)
        found = consumer.committed([TopicPartition(topic, it) for it in sorted(self.partitions(topic))], TIMEOUT)
        consumer.close()
        assert not any(it.error for it in found), found
        return [it.offset if it.offset >= 0 else None for it in found]

    def group(self, group):
        # An older admin client may have cached a former coordinator, and would wait for it.
        admin = AdminClient(self.settings)
        return admin.describe_consumer_groups([group])[group].result(TIMEOUT)


def java(main, *arguments, home=None):
    """Returns the command that runs a class, with the jars in `libs` of `home` if given. The options shorten the JVM's start."""
    own = Path(os.environ["KAFKA_HOME"])
    path = f"{own}/classes:{home}/libs/*" if home else f"{own}/classes:{PROGRAMS}/java:{own}/libs/*"
    options = ["-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
    return ["java", *options, "-cp", path, main, *map(str, arguments)]


def tool(kafka, name, arguments, **options):
    """Runs one of Kafka's tools. Returns the output, with single spaces between columns."""
    command = java(f"org.apache.kafka.tools.{name}", "--bootstrap-server", kafka.servers, *arguments.split())
    return re.sub(r"[ \t]+", " ", output(command, **options))


def jars(name, home):
    """Downloads the jars that a directory of `kafka-programs` lists into `libs` of `home`. Returns `home`."""
    shutil.copy(PROGRAMS / name / "pom.xml", home)
    output(["mvn", "-q", "enforcer:enforce", "dependency:copy-dependencies", "-DoutputDirectory=libs"], cwd=home)
    return home


def go_program(name, directory):
    """Builds a package of `kafka-programs` into a directory, and returns the program's path."""
    output(["go", "build", "-buildvcs=false", "-o", directory / "program", "."], cwd=PROGRAMS / name)
    return directory / "program"


def output(command, **options):
    """Runs a program that must succeed, and returns its standard output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def properties(path, values):
    path.write_text("".join(f"{name}={value}\n" for name, value in values.items()))
    return path


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def values(messages):
    return [it.value().decode() for it in messages]
