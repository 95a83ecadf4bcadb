"""Consumers with `client.rack`, and the preferred zone for leaders. Node N is in the zone `zN`."""

import contextlib
import re
import urllib.request
from pathlib import Path

import pytest
from confluent_kafka import TopicPartition
from conftest import eventually
from kafka_clients import TIMEOUT, Kafka, values

LEADER, FOLLOWER = 1, 2


@pytest.fixture(scope="module")
def kafka(cluster):
    """Clients in the follower's zone."""
    for node in cluster.json("dev", "status"):
        config = Path(node["config"])
        config.write_text(config.read_text().replace("[node]\n", f'[node]\nzone = "z{node["node_id"]}"\n'))
    cluster.run("dev", "kill", "all")
    cluster.run("dev", "restart", "all")
    eventually(lambda: list(cluster.json("cluster", "zones")[0]["zones"]) == ["z1", "z2", "z3"])
    cluster.run("cluster", "zones", "--leaders-in", f"z{LEADER}")
    return Kafka(cluster.servers, {"client.rack": f"z{FOLLOWER}", "fetch.error.backoff.ms": 50})


@pytest.fixture
def reads_in_zone(cluster, kafka):
    cluster.run("cluster", "zones", "--kafka-reads-in-zone")
    yield
    cluster.run("cluster", "zones", "--kafka-reads-in-zone=false")


def wait_for_leader(kafka, topic, node):
    eventually(lambda: {it.leader for it in kafka.partitions(topic).values()} == {node})


def create(kafka, topic, config=None):
    kafka.create(topic, config=config)
    wait_for_leader(kafka, topic, LEADER)


def produce(kafka, topic, texts):
    kafka.produce(topic, [{"value": it} for it in texts])


def sent_bytes(cluster, topic):
    """Returns the bytes of a topic that each node has sent to consumers."""
    sent, series = {}, rf'\nquorate_topic_bytes_out_total{{topic="{topic}"}} (\S+)'
    for node in cluster.json("dev", "status"):
        with urllib.request.urlopen(f"http://{node['metrics']}/metrics") as response:
            sent[node["node_id"]] = sum(map(float, re.findall(series, response.read().decode())))
    return sent


def served(cluster, topic, read):
    """Returns the result of `read`, and the nodes that sent records meanwhile."""
    before, result = sent_bytes(cluster, topic), read()
    return result, [node for node, sent in sent_bytes(cluster, topic).items() if sent > before[node]]


def assert_read_at(node, cluster, kafka, topic, expected, isolation="read_committed"):
    """Reads until one node alone serves all of `expected`. A follower may lag, but must return nothing else."""

    def is_complete():
        read, nodes = served(cluster, topic, lambda: values(kafka.read(topic, isolation)))
        assert read == expected[: len(read)]
        return (read, nodes) == (expected, [node])

    eventually(is_complete, lambda: sent_bytes(cluster, topic))


def assert_next(consumer, expected):
    messages = consumer.consume(len(expected), TIMEOUT)
    assert [it.error() or it.value().decode() for it in messages] == expected


@contextlib.contextmanager
def consumer_at_follower(cluster, kafka, topic):
    """Creates a topic. Yields a consumer that has read all of it at the follower, and fails instead of resetting."""
    create(kafka, topic)
    with contextlib.closing(kafka.consumer(topic, {"auto.offset.reset": "error"})) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])

        def read_one():
            produce(kafka, topic, ["before"])
            assert_next(consumer, ["before"])

        eventually(lambda: served(cluster, topic, read_one)[1] == [FOLLOWER])
        yield consumer


def test_a_consumer_reads_at_the_leader_by_default(cluster, kafka):
    create(kafka, "default")
    produce(kafka, "default", ["tea"])
    assert_read_at(LEADER, cluster, kafka, "default", ["tea"])


def test_leaders_move_to_the_preferred_zone(cluster, kafka):
    kafka.create("leaders", 3)
    for node in (3, LEADER):
        assert cluster.json("cluster", "zones", "--leaders-in", f"z{node}")[0]["leader_zone"] == f"z{node}"
        wait_for_leader(kafka, "leaders", node)


def test_a_consumer_reads_in_its_zone_or_else_at_the_leader(cluster, kafka, reads_in_zone):
    create(kafka, "racks")
    produce(kafka, "racks", ["tea"])
    for rack, node in {"z3": 3, "unknown": LEADER}.items():
        assert_read_at(node, cluster, Kafka(cluster.servers, {"client.rack": rack}), "racks", ["tea"])


def test_a_follower_hides_open_and_aborted_transactions(cluster, kafka, reads_in_zone):
    topic = "transactions"
    create(kafka, topic)
    producer = kafka.producer({"transactional.id": topic, "transaction.timeout.ms": 600_000})
    producer.init_transactions(TIMEOUT)

    def begin(value):
        producer.begin_transaction()
        producer.produce(topic, value)
        assert producer.flush(TIMEOUT) == 0

    begin("aborted")
    producer.abort_transaction(TIMEOUT)
    produce(kafka, topic, ["plain"])
    begin("open")
    assert_read_at(FOLLOWER, cluster, kafka, topic, ["aborted", "plain", "open"], "read_uncommitted")
    assert_read_at(FOLLOWER, cluster, kafka, topic, ["plain"])
    producer.commit_transaction(TIMEOUT)
    assert_read_at(FOLLOWER, cluster, kafka, topic, ["plain", "open"])


def test_a_follower_serves_records_from_the_tier(cluster, kafka, reads_in_zone):
    topic, texts = "tiered", [str(it) for it in range(100)]
    create(kafka, topic, {"remote.storage.enable": "true", "local.retention.ms": "1"})
    produce(kafka, topic, texts)
    eventually(lambda: f"local from offset {len(texts)}," in cluster.run("topic", "get", topic))
    assert_read_at(FOLLOWER, cluster, kafka, topic, texts)


def test_a_consumer_continues_without_a_gap_when_its_follower_is_killed(cluster, kafka, reads_in_zone):
    texts = [str(it) for it in range(100)]
    with consumer_at_follower(cluster, kafka, "killed") as consumer:
        produce(kafka, "killed", texts[:50])
        cluster.run("dev", "kill", str(FOLLOWER))
        try:
            produce(kafka, "killed", texts[50:])
            assert_next(consumer, texts)
        finally:
            cluster.run("dev", "restart", str(FOLLOWER))
