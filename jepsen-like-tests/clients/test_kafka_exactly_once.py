"""Kafka Streams and Kafka Connect give exact results while they and the nodes are killed."""

import collections
import contextlib
import json
import random
import shutil
import signal
import subprocess
import threading
import urllib.error
import urllib.request

import pytest
from confluent_kafka import IsolationLevel, KafkaException, TopicPartition
from confluent_kafka.admin import OffsetSpec
from conftest import eventually, running
from kafka_clients import TIMEOUT, Kafka, free_port, java, properties, values

pytestmark = [pytest.mark.all_clients, pytest.mark.timeout(1800)]

# Seconds that a JVM may take to start, recover and make progress on a busy machine.
PROGRESS_TIMEOUT = 300


@pytest.fixture(scope="module")
def kafka(cluster):
    return Kafka(cluster.servers)


def offsets(kafka, topic, spec, isolation=IsolationLevel.READ_UNCOMMITTED):
    """Returns the sum of the partitions' offsets, and waits for their leaders."""
    found = []

    def ask():
        with contextlib.suppress(KafkaException):
            specs = {TopicPartition(topic, it): spec for it in kafka.partitions(topic)}
            futures = kafka.admin.list_offsets(specs, isolation_level=isolation).values()
            found.append(sum(it.result().offset for it in futures))
        return found

    eventually(ask)
    return found[0]


class Application:
    """A JVM that writes to a topic in transactions."""

    def __init__(self, kafka, command, topic):
        self.kafka, self.command, self.topic = kafka, command, topic
        self.process = subprocess.Popen(command)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def wait_until(self, condition, describe=None):
        def look():
            assert self.process.poll() is None, "the application has ended"
            return condition()

        eventually(look, describe, PROGRESS_TIMEOUT)

    def stable_end(self):
        return offsets(self.kafka, self.topic, OffsetSpec.latest(), IsolationLevel.READ_COMMITTED)

    def wait_for_progress(self):
        """Waits until a transaction has ended that has records from after this call."""
        end = offsets(self.kafka, self.topic, OffsetSpec.latest())
        self.wait_until(lambda: self.stable_end() > end)

    def is_paused_in_a_transaction(self):
        self.process.send_signal(signal.SIGSTOP)
        # Reading takes longer than a commit that was already sent.
        if len(self.kafka.read(self.topic, "read_uncommitted")) > self.stable_end():
            return True
        self.process.send_signal(signal.SIGCONT)
        self.wait_for_progress()
        self.wait_until(lambda: offsets(self.kafka, self.topic, OffsetSpec.latest()) > self.stable_end())
        return False

    def crash_in_a_transaction(self):
        self.wait_until(self.is_paused_in_a_transaction)
        self.__exit__()
        self.process = subprocess.Popen(self.command)

    def survive_faults(self, cluster):
        """Kills each node in turn, and then the application."""
        self.wait_for_progress()
        for node in "123":
            cluster.run("dev", "kill", node)
            self.wait_for_progress()
            cluster.run("dev", "restart", node)
        self.crash_in_a_transaction()
        self.wait_for_progress()


@contextlib.contextmanager
def subscriber(cluster, topic, directory):
    """Runs a native subscriber. Yields a function that returns the values so far, by partition and offset."""
    cluster.run("subscription", "create", f"{topic}-native", "--topic", topic)
    with running([*cluster.command, "sub", f"{topic}-native", "--timeout", "5m", "-o", "json"], directory, cluster.env) as printed:
        # The last line may be incomplete.
        yield lambda: {(it["partition"], it["offset"]): it["data"] for it in map(json.loads, printed().split("\n")[:-1])}


def check_subscriber(kafka, topic, received):
    """The subscriber gets all committed records, and none of the aborted ones."""
    committed = {(it.partition(), it.offset()): it.value().decode() for it in kafka.read(topic)}
    eventually(lambda: received().keys() >= committed.keys())
    assert received() == committed
    assert any((it.partition(), it.offset()) not in committed for it in kafka.read(topic, "read_uncommitted"))


@contextlib.contextmanager
def writing_lines(kafka):
    """Writes lines of random words in the background. Yields the count of each word."""
    producer, generator, counts, errors, stop = kafka.producer(), random.Random(1), collections.Counter(), [], threading.Event()

    def write():
        while not stop.wait(0.1):
            words = [f"word{generator.randrange(50)}" for _ in range(5)]
            counts.update(words)
            producer.produce("lines", " ".join(words), on_delivery=lambda error, _: errors.append(error))

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield counts
    finally:
        stop.set()
        thread.join()
    assert producer.flush(TIMEOUT) == 0 and not any(errors), errors


def restore_from_a_compacted_changelog(cluster, kafka, streams, state):
    """Restarts the application without its state, while each node in turn is killed during a compaction."""
    (changelog,) = [it["name"] for it in cluster.json("topic", "ls") if it["name"].endswith("-changelog")]
    streams.__exit__()
    shutil.rmtree(state)
    # The transaction that the application has left open ends at its timeout.
    cluster.run("topic", "compact", changelog, "--wait")
    keys = [it.key() for it in kafka.read(changelog)]
    assert len(keys) == len(set(keys)) < offsets(kafka, changelog, OffsetSpec.latest())
    streams.process = subprocess.Popen(streams.command)
    for node in "123":
        cluster.run("topic", "compact", changelog)
        cluster.run("dev", "kill", node)
        streams.wait_for_progress()
        cluster.run("dev", "restart", node)


def test_streams_counts_each_word_once(cluster, kafka, tmp_path):
    settings = {
        "bootstrap.servers": kafka.servers,
        "application.id": "wordcount",
        "processing.guarantee": "exactly_once_v2",
        "state.dir": tmp_path / "state",
        # Without a cache, every count of a word is written.
        "statestore.cache.max.bytes": 0,
        "commit.interval.ms": 1000,
        "repartition.purge.interval.ms": 1000,
        "producer.transaction.timeout.ms": 60_000,
        # The restarted process replaces its predecessor at once.
        "consumer.group.instance.id": "only",
    }
    for topic in ["lines", "counts"]:
        kafka.create(topic, 3)
    command = java("WordCount", properties(tmp_path / "streams.properties", settings))
    with subscriber(cluster, "counts", tmp_path) as received, Application(kafka, command, "counts") as streams:
        with writing_lines(kafka) as expected:
            streams.survive_faults(cluster)
            restore_from_a_compacted_changelog(cluster, kafka, streams, settings["state.dir"])
        streams.wait_until(lambda: len(received()) >= expected.total(), lambda: (len(received()), expected.total()))

        # Streams deletes what it has processed from its repartition topic.
        repartition = "wordcount-words-repartition"
        end = offsets(kafka, repartition, OffsetSpec.latest())
        assert end >= expected.total()
        streams.wait_until(lambda: offsets(kafka, repartition, OffsetSpec.earliest()) == end)

        def stored():
            return sum(it["bytes"] for it in cluster.json("topic", "get", repartition)[0]["partition_status"])

        streams.wait_until(lambda: stored() == 0, stored)

        counts = collections.defaultdict(list)
        for message in kafka.read("counts"):
            counts[message.key().decode()].append(int(message.value()))
        assert counts == {word: list(range(1, count + 1)) for word, count in expected.items()}
        check_subscriber(kafka, "counts", received)


def put(url, body):
    """Returns whether Connect's REST API has accepted the request."""
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"}, method="PUT")
    try:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT).close()
    except urllib.error.HTTPError as error:
        print(error.read())
        return False
    except OSError:
        return False
    return True


def test_connect_writes_each_record_once(cluster, kafka, tmp_path):
    url = f"http://127.0.0.1:{free_port()}"
    settings = {
        "bootstrap.servers": kafka.servers,
        "group.id": "connect",
        "listeners": url,
        "exactly.once.source.support": "enabled",
        "key.converter": "org.apache.kafka.connect.storage.StringConverter",
        "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        "config.storage.topic": "connect-configs",
        "offset.storage.topic": "connect-offsets",
        "status.storage.topic": "connect-status",
        "plugin.discovery": "service_load",
        # The restarted worker takes its predecessor's task at once.
        "scheduled.rebalance.max.delay.ms": 0,
    }
    connector = {
        "connector.class": "CountingSource",
        "exactly.once.support": "required",
        "transaction.boundary": "interval",
        "transaction.boundary.interval.ms": 1000,
    }
    kafka.create("numbers")
    command = java("org.apache.kafka.connect.cli.ConnectDistributed", properties(tmp_path / "worker.properties", settings))
    with subscriber(cluster, "numbers", tmp_path) as received:
        with Application(kafka, command, "numbers") as connect:
            connect.wait_until(lambda: put(f"{url}/connectors/counter/config", connector))
            connect.survive_faults(cluster)
            connect.wait_until(lambda: put(f"{url}/connectors/counter/stop", {}))
            connect.process.terminate()
            connect.process.wait(PROGRESS_TIMEOUT)
        eventually(lambda: connect.stable_end() == offsets(kafka, "numbers", OffsetSpec.latest()))
        numbers = values(kafka.read("numbers"))
        assert numbers == [str(it) for it in range(len(numbers))]
        # The stored position is that after the last number, so the restarted task has made progress from it.
        assert json.loads(kafka.read("connect-offsets")[-1].value()) == {"next": len(numbers)}
        check_subscriber(kafka, "numbers", received)
