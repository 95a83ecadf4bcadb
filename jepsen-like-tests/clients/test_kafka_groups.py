"""Consumer groups of both protocols and an idempotent producer, with confluent-kafka, also while nodes are killed."""

import itertools

import pytest
from confluent_kafka import KafkaException
from conftest import eventually
from kafka_clients import TIMEOUT, Kafka, values

PARTITIONS = 4

# With the classic protocol, the client chooses the heartbeat interval.
PROTOCOLS = {"classic": {"heartbeat.interval.ms": 200}, "consumer": {}}


@pytest.fixture(scope="module")
def kafka(cluster):
    return Kafka(cluster.servers)


class Member:
    """A member of the group that has the name of its topic."""

    def __init__(self, kafka, topic, protocol):
        self.messages, self.rebalances = [], 0
        self.consumer = kafka.consumer(topic, {"group.protocol": protocol, **PROTOCOLS[protocol]})
        self.consumer.subscribe([topic], on_assign=self.count, on_revoke=self.count, on_lost=self.count)

    def count(self, *_):
        self.rebalances += 1

    def poll(self):
        """Returns the number of messages so far."""
        for message in self.consumer.consume(1000, 0.02):
            assert not message.error(), message.error()
            self.messages.append(message)
        return len(self.messages)

    def partitions(self):
        self.poll()
        return [it.partition for it in self.consumer.assignment()]

    def commit(self):
        """Returns whether the coordinator has stored the position."""
        try:
            return not any(it.error for it in self.consumer.commit(asynchronous=False))
        except KafkaException as error:
            print(error)
            return False


def records(numbers):
    return [{"value": str(it), "partition": it % PARTITIONS} for it in numbers]


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_members_share_the_partitions_and_resume_at_committed_offsets(kafka, protocol):
    topic = f"shared-{protocol}"
    kafka.create(topic, PARTITIONS)
    members = [Member(kafka, topic, protocol) for _ in range(2)]
    eventually(lambda: [len(it.partitions()) for it in members] == [2, 2])
    assert sorted(members[0].partitions() + members[1].partitions()) == [0, 1, 2, 3]
    kafka.produce(topic, records(range(100)))
    eventually(lambda: [it.poll() for it in members] == [50, 50])
    described = kafka.group(topic)
    assert (described.type.name.lower(), described.state.name, len(described.members)) == (protocol, "STABLE", 2)
    with pytest.raises(KafkaException, match="NON_EMPTY_GROUP"):
        kafka.admin.delete_consumer_groups([topic])[topic].result(TIMEOUT)
    assert [it.commit() for it in members] == [True, True]
    for member in members:
        member.consumer.close()
    assert kafka.committed(topic, topic) == [25] * PARTITIONS

    kafka.produce(topic, records(range(100, 104)))
    successor = Member(kafka, topic, protocol)
    eventually(lambda: successor.poll() >= 4)
    assert sorted(values(successor.messages)) == ["100", "101", "102", "103"]
    successor.consumer.close()


def test_killed_leaders_and_coordinators_cause_no_loss_duplicate_or_rebalance(cluster, kafka):
    topics = {f"failover-{it}": it for it in PROTOCOLS}
    for topic in topics:
        kafka.create(topic, PARTITIONS)
    members = [Member(kafka, topic, protocol) for topic, protocol in topics.items()]
    eventually(lambda: [len(it.partitions()) for it in members] == [PARTITIONS] * 2)
    rebalances = [it.rebalances for it in members]
    producer, numbers, errors = kafka.producer({"linger.ms": 0}), itertools.count(), []

    def send():
        """Returns the number of records per topic so far."""
        batch = list(itertools.islice(numbers, 200))
        for record, topic in itertools.product(records(batch), topics):
            producer.produce(topic, **record, on_delivery=lambda error, _: errors.append(error))
        return batch[-1] + 1

    for topic in topics:
        coordinator = str(kafka.group(topic).coordinator.id)
        send()
        cluster.run("dev", "kill", coordinator)
        sent = send()
        eventually(lambda sent=sent: min(it.poll() for it in members) >= sent, lambda: [len(it.messages) for it in members])
        for member in members:
            eventually(member.commit)
        cluster.run("dev", "restart", coordinator)

    assert producer.flush(TIMEOUT) == 0 and not any(errors)
    expected = [str(it) for partition in range(PARTITIONS) for it in range(partition, sent, PARTITIONS)]
    for topic, member in zip(topics, members, strict=True):
        assert values(kafka.read(topic)) == expected
        assert values(sorted(member.messages, key=lambda it: it.partition())) == expected
        assert sum(kafka.committed(topic, topic)) == sent
    assert [(it.poll(), it.rebalances) for it in members] == [(sent, it) for it in rebalances]
    for member in members:
        member.consumer.close()


def test_a_dry_run_of_a_seek_returns_the_offsets_and_commits_none(cluster, kafka):
    kafka.create("rehearsed")
    kafka.produce("rehearsed", [{"value": it} for it in "abc"])

    def seek(*options):
        return [it["offset"] for it in cluster.json("group", "seek", "rehearsed", "--topic", "rehearsed", *options)]

    assert seek("--to", "1") == [1]
    assert seek("--to", "latest", "--dry-run") == [3]
    assert kafka.committed("rehearsed", "rehearsed") == [1]
