"""Records, administration and transactions through librdkafka: an old version in kcat, and a new one in confluent-kafka."""

import json

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, OffsetSpec
from kafka_clients import TIMEOUT, Kafka, output, values

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]


@pytest.fixture(scope="module")
def kafka(cluster):
    return Kafka(cluster.servers)


def kcat(cluster, *arguments, **options):
    return output(["kcat", "-b", cluster.servers[0], "-m", str(TIMEOUT), *arguments], **options)


def stored_bytes(cluster, topic):
    return cluster.json("topic", "get", topic)[0]["partition_status"][0]["bytes"]


def test_kcat_lists_the_nodes_and_reads_native_messages(cluster):
    cluster.run("topic", "create", "native")
    cluster.run("pub", "native", "one", "two", "--key", "cup", "--attribute", "kind=green")
    listed = json.loads(kcat(cluster, "-L", "-J"))
    assert sorted(it["name"] for it in listed["brokers"]) == sorted(cluster.servers)
    printed = kcat(cluster, "-C", "-t", "native", "-e", "-f", r"%o %k %h %s\n")
    assert printed.splitlines() == ["0 cup kind=green one", "1 cup kind=green two"]


@pytest.mark.parametrize("codec", CODECS)
def test_records_come_back_unchanged(cluster, kafka, codec):
    topic, text = f"codec-{codec}", "tea " * 2500
    unusual = {"key": b"\xff\x00", "value": None, "headers": [("a", b"1"), ("a", b"\xfe"), ("b", None)], "timestamp": 7}
    plain = {"key": b"cup", "value": text.encode(), "headers": [("kind", b"green")], "timestamp": 5}
    kafka.create(topic)
    kafka.produce(topic, [unusual, plain], {"compression.type": codec, "linger.ms": 100})
    read = [{"key": it.key(), "value": it.value(), "headers": it.headers(), "timestamp": it.timestamp()[1]} for it in kafka.read(topic)]
    assert read == [unusual, plain]

    kcat(cluster, "-P", "-t", topic, "-z", codec, input=text)
    native = cluster.json("read", topic, "--exit")
    assert [(it["offset"], it["data"]) for it in native] == [(0, ""), (1, text), (2, text)]
    assert (native[1]["ordering_key"], native[1]["attributes"]) == ("cup", {"kind": "green"})
    # librdkafka silently stops compressing if it misses certain versions in ApiVersions.
    assert (stored_bytes(cluster, topic) < len(text)) == (codec != "none")


def test_a_consumer_reaches_the_end_after_the_last_message_is_deleted(cluster, kafka):
    kafka.create("deleted")
    kafka.produce("deleted", [{"value": it} for it in "abc"])
    cluster.run("message", "delete", cluster.json("read", "deleted", "--exit")[-1]["message_id"])
    assert values(kafka.read("deleted")) == ["a", "b"]
    assert kcat(cluster, "-C", "-t", "deleted", "-e").split() == ["a", "b"]


def test_administration(kafka):
    admin, topic = kafka.admin, "2nd_topic"

    def config(name):
        resource = ConfigResource("topic", topic)
        return admin.describe_configs([resource])[resource].result(TIMEOUT)[name].value

    def offset(spec):
        partition = TopicPartition(topic, 0)
        return admin.list_offsets({partition: spec})[partition].result(TIMEOUT).offset

    kafka.create(topic, 2, {"retention.ms": "7200000"})
    with pytest.raises(KafkaException, match="TOPIC_ALREADY_EXISTS"):
        kafka.create(topic)
    with pytest.raises(KafkaException, match="INVALID_CONFIG"):
        kafka.create("misspelt", 1, {"retention.millis": "1"})
    change = ConfigEntry("max.message.bytes", "4096", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", topic, incremental_configs=[change])
    admin.incremental_alter_configs([resource])[resource].result(TIMEOUT)
    assert [config("retention.ms"), config("max.message.bytes"), config("cleanup.policy")] == ["7200000", "4096", "delete"]
    admin.create_partitions([NewPartitions(topic, 3)])[topic].result(TIMEOUT)
    assert sorted(kafka.partitions(topic)) == [0, 1, 2]

    kafka.produce(topic, [{"value": str(it), "partition": 0, "timestamp": 1000 * it} for it in [1, 2, 5, 4]])
    specs = [OffsetSpec.for_timestamp(1500), OffsetSpec.for_timestamp(6000), OffsetSpec.max_timestamp(), OffsetSpec.latest()]
    assert [offset(it) for it in specs] == [1, -1, 2, 4]
    [deleted] = admin.delete_records([TopicPartition(topic, 0, 2)]).values()
    assert (deleted.result(TIMEOUT).low_watermark, offset(OffsetSpec.earliest())) == (2, 2)
    assert values(kafka.read(topic)) == ["5", "4"]

    admin.delete_topics([topic])[topic].result(TIMEOUT)
    assert topic not in admin.list_topics(timeout=TIMEOUT).topics


def test_only_committed_transactions_are_read(cluster, kafka):
    kafka.create("input")
    kafka.create("output", 2)
    consumer, producer = kafka.consumer("copier"), kafka.producer({"transactional.id": "copier"})
    producer.init_transactions(TIMEOUT)

    def begin(value, offset):
        producer.begin_transaction()
        for partition in [0, 1]:
            producer.produce("output", value, partition=partition)
        producer.send_offsets_to_transaction([TopicPartition("input", 0, offset)], consumer.consumer_group_metadata(), TIMEOUT)
        assert producer.flush(TIMEOUT) == 0

    begin("aborted", 1)
    producer.abort_transaction(TIMEOUT)
    begin("committed", 2)
    producer.commit_transaction(TIMEOUT)
    begin("fenced", 3)
    assert values(kafka.read("output")) == ["committed"] * 2

    kafka.producer({"transactional.id": "copier"}).init_transactions(TIMEOUT)
    with pytest.raises(KafkaException) as refused:
        producer.commit_transaction(TIMEOUT)
    assert refused.value.args[0].code() == KafkaError._FENCED
    assert values(kafka.read("output")) == ["committed"] * 2
    assert values(kafka.read("output", "read_uncommitted")) == ["aborted", "committed", "fenced"] * 2
    assert [(it["offset"], it["data"]) for it in cluster.json("read", "output", "--exit")] == [(1, "committed")] * 2
    assert kafka.committed("copier", "input") == [2]
    consumer.close()
