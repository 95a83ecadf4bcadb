"""Every rule of a topic against every origin of a message: "What a topic refuses" in docs/guides/publishing.md."""

import itertools
import json
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import grpc
import pytest
from confluent_kafka import KafkaError, Producer
from conftest import Cluster, eventually
from kafka_clients import TIMEOUT
from quorate import Client, Compaction, DeadLetter, LocalRetention, Message, QuorateError, Retention, v1
from quorate.v1 import publisher_pb2_grpc
from wire import encode_batch, partition_for_key, to_wire

OPTIONS = ["--nodes", "1"]

KEY, VALID = "key", b'{"total": 1}'
SCHEMA = {"type": "object", "properties": {"total": {"type": "number"}}}
HOUR = 3600
NUMBERS = itertools.count()

# What happens to a message, unless it is refused. A refusal is its reason, and the field that it names.
STORED, FAILS, BY_KEY = "stored", "fails", "placed by key"
NO_PRIORITY, NO_DELAY, NO_EXPIRY = "loses its priority", "loses its delay", "loses its expiry"
# No message of this origin can break the rule.
NEVER = None

TOO_LARGE, LONG_DELAY, MISMATCH = "MESSAGE_TOO_LARGE", "INVALID_ARGUMENT deliver_at", "SCHEMA_VIOLATION"
NO_KEY, BAD_OPTIONS, MISPLACED = "INVALID_ORDERING_KEY", "INVALID_ARGUMENT options", "INVALID_ARGUMENT partition"
KAFKA_TOO_LARGE, KAFKA_INVALID = (f"Kafka {it}" for it in (KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.INVALID_RECORD))


@dataclass(frozen=True)
class Breach:
    """A topic's settings, and a message that breaks one of its rules."""

    settings: dict[str, Any]
    options: dict[str, Any] = field(default_factory=dict)
    data: bytes = VALID
    has_schema: bool = False
    is_misplaced: bool = False


TIER, COMPACTED = {"local_retention": LocalRetention(age=HOUR)}, {"compaction": Compaction()}
BREACHES = {
    "size": Breach({"max_message_bytes": 1024}, data=b"x" * 1025),
    "delay": Breach({"retention": Retention(age=HOUR)}, {"delay": 2 * HOUR}),
    "tier-priority": Breach(TIER, {"priority": 5}),
    "tier-delay": Breach(TIER, {"delay": HOUR}),
    "compaction-key": Breach(COMPACTED, {"ordering_key": ""}),
    "compaction-priority": Breach(COMPACTED, {"priority": 5}),
    "compaction-delay": Breach(COMPACTED, {"delay": HOUR}),
    "compaction-expiry": Breach(COMPACTED, {"expire": HOUR}),
    "placement-keyed": Breach({"keyed": True, "partitions": 2}, is_misplaced=True),
    "placement-murmur2": Breach({"partitioner": "murmur2", "partitions": 2}, is_misplaced=True),
    "schema": Breach({}, data=b'{"total": "one"}', has_schema=True),
}

COLUMNS = [
    ("publish", "batch", "blob", "transaction"),
    ("append",),
    ("store",),
    ("kafka",),
    ("route",),
    ("dead_letter",),
]
# A compacted topic can't become a dead-letter topic. The broker's unit tests cover stored policies that name one.
TABLE = {
    "size":                (TOO_LARGE,   TOO_LARGE,   TOO_LARGE, KAFKA_TOO_LARGE, FAILS,       STORED),
    "delay":               (LONG_DELAY,  LONG_DELAY,  NEVER,     NEVER,           NO_DELAY,    NO_DELAY),
    "tier-priority":       (BAD_OPTIONS, NEVER,       NEVER,     NEVER,           NO_PRIORITY, NO_PRIORITY),
    "tier-delay":          (BAD_OPTIONS, NEVER,       NEVER,     NEVER,           NO_DELAY,    NO_DELAY),
    "compaction-key":      (NO_KEY,      NEVER,       NEVER,     KAFKA_INVALID,   FAILS,       NEVER),
    "compaction-priority": (BAD_OPTIONS, BAD_OPTIONS, NEVER,     NEVER,           FAILS,       NEVER),
    "compaction-delay":    (BAD_OPTIONS, BAD_OPTIONS, NEVER,     NEVER,           NO_DELAY,    NEVER),
    "compaction-expiry":   (BAD_OPTIONS, BAD_OPTIONS, NEVER,     NEVER,           FAILS,       NEVER),
    "placement-keyed":     (MISPLACED,   NEVER,       NEVER,     KAFKA_INVALID,   BY_KEY,      BY_KEY),
    "placement-murmur2":   (MISPLACED,   NEVER,       NEVER,     STORED,          BY_KEY,      BY_KEY),
    "schema":              (MISMATCH,    MISMATCH,    MISMATCH,  KAFKA_INVALID,   FAILS,       STORED),
}  # fmt: skip
CELLS = [
    (breach, origin, outcome)
    for breach in BREACHES
    for origins, outcome in zip(COLUMNS, TABLE[breach], strict=True)
    for origin in origins
    if outcome is not NEVER
]


class Refused(Exception):
    """The node didn't store a message. The argument is a cell of the table."""


class Origins:
    """Each origin's method returns once the topic has the message, or raises `Refused` or `QuorateError`."""

    def __init__(self, client: Client, producer: Producer, server: str) -> None:
        self.client, self._producer, self.server = client, producer, server
        client.schemas.put("order", "json", json.dumps(SCHEMA))

    def publish(self, topic: v1.Topic, message: Message) -> None:
        request = v1.PublishRequest(topic=topic.name, partition=message.partition, messages=[to_wire(message)])
        check(self.client.call(request, v1.PublishResponse).results[0])

    def batch(self, topic: v1.Topic, message: Message) -> None:
        # A publisher would refuse a large message by itself.
        check(self.client.call(batch_of(topic, [message]), v1.PublishStreamResponse))

    def blob(self, topic: v1.Topic, message: Message) -> None:
        self.client.blobs.publish(topic.name, b"content", message.data, **options_of(message))

    def transaction(self, topic: v1.Topic, message: Message) -> None:
        with self.client.transaction() as transaction:
            transaction.publish(topic.name, message)
        eventually(lambda: self.read(topic.name), seconds=TIMEOUT)

    def append(self, topic: v1.Topic, message: Message) -> None:
        self.client.streams(topic.name).append(message.ordering_key, message, expected="any")

    def store(self, topic: v1.Topic, message: Message) -> None:
        self.client.store(topic.name).put(message.ordering_key, message.data)

    def kafka(self, topic: v1.Topic, message: Message) -> None:
        errors, key = [], message.ordering_key or None
        # Without this, the producer learns of a new topic only with its next periodic request.
        self._producer.list_topics(topic.name, TIMEOUT)
        partition = message.partition or 0
        self._producer.produce(topic.name, message.data, key, partition, lambda error, _: errors.append(error))
        assert self._producer.flush(TIMEOUT) == 0
        if errors[0] is not None:
            raise Refused(f"Kafka {errors[0].code()}")

    def route(self, topic: v1.Topic, message: Message) -> None:
        source, failed = self._source_with(message), self.create({}).name
        route = v1.Route(to=[v1.RouteDestination(topic=topic.name)])
        self.client.subscriptions.create(source, source, start="earliest", route=route, dead_letter=DeadLetter(failed))
        eventually(lambda: self.read(topic.name) or self.read(failed), seconds=TIMEOUT)
        if self.read(failed):
            raise Refused(FAILS)

    def dead_letter(self, topic: v1.Topic, message: Message) -> None:
        source = self._source_with(message)
        self.client.subscriptions.create(source, source, start="earliest", dead_letter=DeadLetter(topic.name, 1))
        with self.client.subscriber(source) as deliveries:
            next(deliveries).nack("failed")
        eventually(lambda: self.read(topic.name), seconds=TIMEOUT)

    def create(self, settings: dict[str, Any]) -> v1.Topic:
        return self.client.topics.create(f"topic-{next(NUMBERS)}", **settings)

    def read(self, topic: str) -> list[v1.ReceivedMessage]:
        with self.client.reader(topic, stop_at_end=True) as reader:
            requests = [v1.GetMessageRequest(message_id=message.message_id) for message in reader]
        return [self.client.call(request, v1.GetMessageResponse).message for request in requests]

    def _source_with(self, message: Message) -> str:
        """Creates a topic without rules that has the message. Its delay is shortened, so that it is delivered."""
        source = self.create({"partitions": (message.partition or 0) + 1}).name
        self.client.publish(
            source, message.data, **options_of(message) | {"delay": 0.01 if message.deliver_at_ms else None}
        )
        return source


def check(result: v1.PublishResult | v1.PublishStreamResponse) -> None:
    if result.HasField("error"):
        raise QuorateError(result.error.reason, result.error.message, metadata=dict(result.error.metadata))


def options_of(message: Message) -> dict[str, Any]:
    delay, expire = (ms / 1000 - time.time() if ms else None for ms in (message.deliver_at_ms, message.expire_at_ms))
    options = {"ordering_key": message.ordering_key, "priority": message.priority, "partition": message.partition}
    return options | {"delay": delay, "expire": expire}


def batch_of(topic: v1.Topic, messages: list[Message]) -> v1.PublishStreamRequest:
    partition = messages[0].partition or 0
    batch = encode_batch(messages, topic.topic_id, partition)
    return v1.PublishStreamRequest(sequence=1, topic_id=topic.topic_id, partition=partition, batch=batch)


def refusal_of(send: Callable[[], object]) -> str | None:
    try:
        send()
    except Refused as refused:
        return str(refused)
    except QuorateError as error:
        assert not error.maybe_executed, error
        is_general = error.reason == "INVALID_ARGUMENT"
        return f"{error.reason} {error.metadata.get('field')}" if is_general else error.reason
    return None


def fate_of(sent: Message, stored: v1.ReceivedMessage) -> str:
    assert (stored.message.data, stored.message.ordering_key) == (sent.data, sent.ordering_key)
    changes = {
        NO_PRIORITY: stored.message.priority != sent.priority,
        NO_DELAY: stored.message.HasField("deliver_at") != bool(sent.deliver_at_ms),
        NO_EXPIRY: stored.message.HasField("expire_at") != bool(sent.expire_at_ms),
        BY_KEY: sent.partition not in (None, stored.partition),
    }
    return ", ".join(change for change, is_made in changes.items() if is_made) or STORED


@pytest.fixture(scope="module")
def origins(cluster: Cluster) -> Iterator[Origins]:
    server = cluster.servers[0]
    with Client(server) as client, Producer({"bootstrap.servers": server, "linger.ms": 0}) as producer:
        yield Origins(client, producer, server)


@pytest.mark.parametrize(("name", "origin", "outcome"), CELLS, ids=[f"{name}-{origin}" for name, origin, _ in CELLS])
def test_a_message_that_breaks_a_rule(origins: Origins, name: str, origin: str, outcome: str) -> None:
    breach, send = BREACHES[name], getattr(origins, origin)
    needed = {"append": {"keyed": True}, "store": {"keyed": True, **COMPACTED}}.get(origin, {})
    topic = origins.create(breach.settings | needed)
    if breach.has_schema:
        origins.client.schemas.set_for_topic(topic.name, "order")
    home = partition_for_key(KEY, topic.partitions)
    options = {"ordering_key": KEY, "partition": 1 - home if breach.is_misplaced else None} | breach.options
    message = Message(breach.data, **options)
    refusal = refusal_of(lambda: send(topic, message))
    if refusal and refusal != FAILS:
        # The origin works, and the refused message doesn't arrive before the next one.
        message = Message(VALID, ordering_key=KEY, partition=home)
        if origin == "blob" and breach.has_schema:
            # A schema refuses every blob.
            send = origins.publish
        send(topic, message)
    fates = [fate_of(message, stored) for stored in origins.read(topic.name)]
    assert (refusal, fates) == {FAILS: (FAILS, [])}.get(outcome, (outcome, [STORED]) if refusal else (None, [outcome]))


@pytest.mark.parametrize("origin", ["batch", "transaction", "append"])
def test_one_long_delay_refuses_the_whole_request(origins: Origins, origin: str) -> None:
    topic = origins.create({"keyed": True, "retention": Retention(age=HOUR)})

    def send(*delays: int | None) -> None:
        messages = [Message(VALID, ordering_key=KEY, delay=delay) for delay in delays]
        if origin == "batch":
            # A plain gRPC client sends none of the SDK's headers.
            with grpc.insecure_channel(origins.server, [("grpc.enable_http_proxy", 0)]) as channel:
                stub = publisher_pb2_grpc.PublisherServiceStub(channel)
                check(next(stub.PublishStream(iter([batch_of(topic, messages)]), timeout=TIMEOUT)))
        elif origin == "transaction":
            wire = [v1.TransactionMessage(topic=topic.name, message=to_wire(it)) for it in messages]
            origins.client.call(v1.CommitTransactionRequest(messages=wire), v1.CommitTransactionResponse)
        else:
            events = map(to_wire, messages)
            request = v1.AppendToStreamRequest(topic=topic.name, key=KEY, expected_version="any", events=events)
            origins.client.call(request, v1.AppendToStreamResponse)

    assert refusal_of(lambda: send(None, 2 * HOUR)) == LONG_DELAY
    send(None)
    eventually(lambda: origins.read(topic.name), seconds=TIMEOUT)
    assert [it.message.HasField("deliver_at") for it in origins.read(topic.name)] == [False]
