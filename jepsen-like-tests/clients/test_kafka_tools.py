"""Kafka's own command-line tools. Each class is the one that a script in Kafka's `bin` directory runs."""

import json
import re

import pytest
from kafka_clients import TIMEOUT, Kafka, tool, values

pytestmark = [pytest.mark.all_clients, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def kafka(cluster):
    return Kafka(cluster.servers)


def test_topics_and_configs(cluster, kafka):
    tool(kafka, "TopicCommand", "--create --topic orders --partitions 2 --replication-factor 3 --config cleanup.policy=compact")
    tool(kafka, "TopicCommand", "--alter --topic orders --partitions 3")
    tool(kafka, "ConfigCommand", "--alter --topic orders --add-config segment.bytes=10000000 --delete-config cleanup.policy")
    cluster.run("topic", "update", "orders", "--retention", "2h")
    described = tool(kafka, "TopicCommand", "--describe --topic orders")
    assert "PartitionCount: 3 ReplicationFactor: 3" in described
    assert len(re.findall(r"Leader: \d Replicas: \d,\d,\d Isr: \d,\d,\d", described)) == 3
    configs = dict(re.findall(r"^ (\S+)=(\S+)", tool(kafka, "ConfigCommand", "--describe --topic orders"), re.MULTILINE))
    assert configs == {"retention.ms": "7200000", "segment.bytes": "10000000"}
    assert f"://{cluster.servers[0]}" in tool(kafka, "ConfigCommand", "--describe --broker 1 --all")
    tool(kafka, "TopicCommand", "--delete --topic orders")
    assert "orders" not in tool(kafka, "TopicCommand", "--list")


def test_records(kafka, tmp_path):
    kafka.create("lines")
    tool(kafka, "ConsoleProducer", "--topic lines", input="a\nb\nc\n")
    (tmp_path / "offsets.json").write_text(json.dumps({"partitions": [{"topic": "lines", "partition": 0, "offset": 1}], "version": 1}))
    assert "low_watermark: 1" in tool(kafka, "DeleteRecordsCommand", "--offset-json-file offsets.json", cwd=tmp_path)
    assert tool(kafka, "GetOffsetShell", "--topic lines --time earliest") == "lines:0:1\n"
    assert tool(kafka, "consumer.ConsoleConsumer", "--topic lines --from-beginning --max-messages 2").split()[-2:] == ["b", "c"]
    assert tool(kafka, "LogDirsCommand", "--describe --topic-list lines").count('"partition":"lines-0"') == 3


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_consumer_groups(kafka, protocol):
    def groups(arguments):
        return tool(kafka, "consumer.group.ConsumerGroupCommand", arguments)

    name = f"group-{protocol}"
    kafka.create(name)
    kafka.produce(name, [{"value": it} for it in "abc"])
    consumer = kafka.consumer(name, {"group.protocol": protocol, "client.id": "billing"})
    consumer.subscribe([name])
    consumer.commit(consumer.poll(TIMEOUT), asynchronous=False)
    assert f"{name} {protocol.title()} Stable" in groups("--list --type --state")
    assert re.search(rf"{name} {name} 0 1 3 2 \S+ /127.0.0.1 billing", groups(f"--describe --group {name}"))
    consumer.close()
    groups(f"--reset-offsets --group {name} --topic {name} --to-latest --execute")
    assert kafka.committed(name, name) == [3]
    assert "successful" in groups(f"--delete --group {name}")
    assert kafka.committed(name, name) == [None]


def test_transactions(kafka):
    def transactions(arguments):
        return tool(kafka, "TransactionsCommand", arguments)

    kafka.create("payments")
    producer = kafka.producer({"transactional.id": "payer", "transaction.timeout.ms": 600_000})
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    producer.produce("payments", "open")
    assert producer.flush(TIMEOUT) == 0
    producer_id = re.search(r"payer \d (\d+) Ongoing", transactions("list"))[1]
    assert re.search(rf"payer {producer_id} \d+ Ongoing 600000 .* payments-0", transactions("describe --transactional-id payer"))
    assert re.search(rf"^{producer_id} .* 0 ?$", transactions("describe-producers --topic payments --partition 0"), re.MULTILINE)
    assert producer_id not in transactions("find-hanging --broker-id 1")
    transactions("forceTerminateTransaction --transactionalId payer")
    kafka.produce("payments", [{"value": "plain"}])
    assert values(kafka.read("payments")) == ["plain"]
