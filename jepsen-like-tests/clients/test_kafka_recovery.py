"""Restarts, backups, salvage and purges of an encrypted node with open Kafka transactions."""

import re
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import TopicPartition
from conftest import Cluster, eventually
from kafka_clients import TIMEOUT, Kafka, values

OPTIONS = ["--nodes", "1", "--encrypted"]


@pytest.fixture(scope="module")
def kafka(cluster):
    return Kafka(cluster.servers)


@pytest.fixture
def target(tmp_path):
    """An empty cluster to restore into."""
    started = Cluster(tmp_path, *OPTIONS)
    yield started
    started.run("dev", "stop")


def open_transaction(cluster, kafka, topic):
    """Creates a topic of four messages, of which the middle two are in an open transaction. Returns its producer."""
    kafka.create(topic)
    producer = kafka.producer({"transactional.id": topic, "transaction.timeout.ms": 600_000})
    producer.init_transactions(TIMEOUT)
    cluster.run("pub", topic, "before")
    producer.begin_transaction()
    for value in ["open 1", "open 2"]:
        producer.produce(topic, value)
    assert producer.flush(TIMEOUT) == 0
    cluster.run("pub", topic, "behind")
    return producer


def export_requests(cluster):
    with urllib.request.urlopen(f"http://{cluster.json('dev', 'status')[0]['metrics']}/metrics") as response:
        return int(re.search(rb'quorate_requests_total{code="Ok",rpc="ExportPartition"} (\d+)', response.read())[1])


def files_with(directory, text):
    return [it for it in directory.rglob("*") if it.is_file() and text in it.read_bytes()]


def test_records_offsets_and_transactions_stay_encrypted_across_a_crash_and_a_restore(cluster, kafka, target):
    topic, group = "secret-topic", "secret-group"
    producer, consumer = open_transaction(cluster, kafka, topic), kafka.consumer(group)
    headers = [("secret-header", b"\xff"), ("secret-header", None)]
    kafka.produce(topic, [{"key": "secret-key", "value": "secret-value", "headers": headers}])
    consumer.commit(offsets=[TopicPartition(topic, 0, 1, "secret-metadata")], asynchronous=False)
    producer.send_offsets_to_transaction([TopicPartition(topic, 0, 3)], consumer.consumer_group_metadata(), TIMEOUT)
    consumer.close()

    cluster.run("dev", "kill", "all")
    [data] = cluster.home.glob("*/node-1/data")
    assert files_with(data, b"secret-") == []
    cluster.run("dev", "restart", "all")
    assert values(kafka.read(topic)) == ["before"]
    assert [it["committed_offset"] for it in cluster.json("group", "get", group)[0]["partitions"]] == [1]
    producer.commit_transaction(TIMEOUT)
    assert kafka.committed(group, topic) == [3]

    backup, key = target.home / "backup", str(target.home / "backup.key")
    cluster.run("master-key", "create", key)
    cluster.run("backup", "create", str(backup), "--master-key-file", key)
    assert files_with(backup, b"secret-") == []
    target.run("restore", str(backup), "--master-key-file", key, "--topic", topic)
    restored = Kafka(target.servers)
    records = restored.read(topic)
    assert values(records) == ["before", "open 1", "open 2", "behind", "secret-value"]
    assert (records[-1].key(), records[-1].headers()) == (b"secret-key", headers)
    assert restored.committed(group, topic) == [3]


@pytest.mark.parametrize(("before", "kept"), [("latest", []), ("2", ["open 2", "behind"])])
def test_a_purge_reaches_behind_an_open_transaction(cluster, kafka, before, kept):
    topic = f"purged-{before}"
    producer = open_transaction(cluster, kafka, topic)
    cluster.run("message", "purge", topic, "--before", before)
    producer.produce(topic, "open 3")
    producer.commit_transaction(TIMEOUT)
    assert values(kafka.read(topic, "read_uncommitted")) == [*kept, "open 3"]


def test_a_backup_waits_for_an_open_transaction(cluster, kafka, tmp_path):
    producer = open_transaction(cluster, kafka, "awaited")
    # A backup finds the end of each log with fewer requests, unless it waits.
    polling = export_requests(cluster) + 4 * len(cluster.json("topic", "ls")) + 2
    with ThreadPoolExecutor() as pool:
        backup = pool.submit(cluster.run, "backup", "create", str(tmp_path), "--accept-exposure")
        eventually(lambda: backup.done() or export_requests(cluster) >= polling)
        producer.commit_transaction(TIMEOUT)
        backup.result()
    cluster.run("restore", str(tmp_path), "--topic", "awaited", "--as", "restored")
    assert values(kafka.read("restored")) == ["before", "open 1", "open 2", "behind"]


def test_salvage_leaves_out_and_reports_an_open_transaction(cluster, kafka, target):
    producer = open_transaction(cluster, kafka, "salvaged")
    cluster.run("dev", "kill", "all")
    [key], backup = cluster.home.glob("*/master.key"), str(target.home / "backup")
    source = ["--from", str(key.parent / "node-1/data"), "--from-key-file", str(key)]
    [salvaged] = cluster.json("backup", "salvage", backup, *source, "--accept-exposure")
    cluster.run("dev", "restart", "all")
    producer.abort_transaction(TIMEOUT)

    assert salvaged["open_transactions"] == [{"topic": "salvaged", "partition": 0, "offsets": {"start": 1, "end": 3}}]
    target.run("restore", backup, "--topic", "salvaged")
    assert values(Kafka(target.servers).read("salvaged", "read_uncommitted")) == ["before", "behind"]
