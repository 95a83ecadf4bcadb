"""Kafka's producers, and a topic that enforces a schema."""

import json

import pytest
from confluent_kafka import KafkaError, KafkaException
from kafka_clients import TIMEOUT, Kafka, java, output, values

OPTIONS = ["--nodes", "1"]

SCHEMA = {"type": "object", "required": ["total"], "properties": {"total": {"type": "number"}}}
VALID, INVALID = '{"total": 20}', '{"total": "twenty"}'


def enforcing(cluster, topic):
    """Creates a topic with the schema, and returns clients."""
    kafka, file = Kafka(cluster.servers), cluster.home / "order.json"
    kafka.create(topic)
    file.write_text(json.dumps(SCHEMA))
    cluster.run("schema", "put", topic, str(file))
    cluster.run("schema", "attach", topic, topic)
    return kafka


@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_an_invalid_record_fails_its_batch_and_the_producer_continues(cluster, codec):
    kafka, errors = enforcing(cluster, codec), []
    producer = kafka.producer({"compression.type": codec, "linger.ms": 60_000})
    # The first batch makes the partition known, so that the second isn't split.
    for batch in [[VALID], [VALID] * 20 + [INVALID], [None, VALID]]:
        for value in batch:
            producer.produce(codec, value, "key", on_delivery=lambda error, _: errors.append(error and error.code()))
        assert producer.flush(TIMEOUT) == 0
    assert errors == [None, *[KafkaError.INVALID_RECORD] * 21, None, None]
    assert [it.value() for it in kafka.read(codec)] == [VALID.encode(), None, VALID.encode()]


def test_a_transaction_with_an_invalid_record_can_only_abort(cluster):
    kafka = enforcing(cluster, "payments")
    producer = kafka.producer({"transactional.id": "payer"})
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    for value in [VALID, INVALID]:
        producer.produce("payments", value)
        producer.flush(TIMEOUT)
    with pytest.raises(KafkaException) as refused:
        producer.commit_transaction(TIMEOUT)
    assert refused.value.args[0].txn_requires_abort()
    producer.abort_transaction(TIMEOUT)
    assert values(kafka.read("payments")) == []
    assert values(kafka.read("payments", "read_uncommitted")) == [VALID]


@pytest.mark.all_clients
def test_java_is_told_the_record_and_the_field(cluster):
    kafka = enforcing(cluster, "java")
    valid, invalid, following = output(java("Batch", kafka.servers, "java", f"{VALID};{INVALID}", VALID)).splitlines()
    assert "InvalidRecordException" in invalid and "/total" in invalid
    assert "part of a batch" in valid and following == "0"
