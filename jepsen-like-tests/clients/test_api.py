"""Google's semantics, through Google's Python client. Each test has a project of its own."""

import datetime
import queue
import uuid

import grpc
import pytest
from conftest import Cluster, eventually
from google import pubsub_v1 as api
from google.api_core import exceptions as errors
from google.pubsub_v1.services.publisher.transports import PublisherGrpcTransport
from google.pubsub_v1.services.schema_service.transports import SchemaServiceGrpcTransport
from google.pubsub_v1.services.subscriber.transports import SubscriberGrpcTransport


class Project:
    """A topic `orders`, with clients that talk to different nodes."""

    def __init__(self, cluster):
        channels = [grpc.insecure_channel(it, [("grpc.max_receive_message_length", -1)]) for it in cluster.servers]
        gzipped = grpc.insecure_channel(cluster.servers[0], compression=grpc.Compression.Gzip)
        self.publisher = api.PublisherClient(transport=PublisherGrpcTransport(channel=gzipped))
        self.nodes = [api.SubscriberClient(transport=SubscriberGrpcTransport(channel=it)) for it in channels]
        self.subscriber = self.nodes[1]
        self.schemas = api.SchemaServiceClient(transport=SchemaServiceGrpcTransport(channel=channels[2]))
        self.id = f"p{uuid.uuid4().hex[:8]}"
        self.path = f"projects/{self.id}"
        self.topic = self.new_topic("orders")

    def new_topic(self, name, **settings):
        return self.publisher.create_topic({"name": f"{self.path}/topics/{name}", **settings}).name

    def subscribe(self, **settings):
        return self.subscriber.create_subscription({"topic": self.topic, "ack_deadline_seconds": 600, **settings}).name

    def publish(self, *data, topic=None, **fields):
        return self.publisher.publish(topic=topic or self.topic, messages=[{"data": it, **fields} for it in data])

    def pull(self, name, count=1):
        got = []

        def more():
            got.extend(self.subscriber.pull(subscription=name, max_messages=count - len(got)).received_messages)
            return len(got) == count

        eventually(more, lambda: got, seconds=30)
        return got

    def ack(self, name, received):
        self.nodes[2].acknowledge(subscription=name, ack_ids=[it.ack_id for it in received])

    def nack(self, name, received):
        self.nodes[2].modify_ack_deadline(subscription=name, ack_ids=[it.ack_id for it in received], ack_deadline_seconds=0)

    def stream(self, name, node=0, **first):
        requests = queue.Queue()
        requests.put({"subscription": name, "stream_ack_deadline_seconds": 300, "protocol_version": 1, **first})
        return requests, self.nodes[node].transport.streaming_pull(map(api.StreamingPullRequest, iter(requests.get, None)), timeout=60)


@pytest.fixture
def p(cluster):
    return Project(cluster)


def data(received):
    return b" ".join(it.message.data for it in received)


def take(responses, count):
    got = []
    while len(got) < count:
        got += next(responses).received_messages
    return got


def test_resources_are_the_same_through_both_apis(cluster, p):
    name = p.subscribe(name=f"{p.path}/subscriptions/billing", ack_deadline_seconds=0)
    shown = p.subscriber.get_subscription(subscription=name)
    assert (shown.ack_deadline_seconds, shown.message_retention_duration.days, shown.expiration_policy.ttl.days) == (10, 7, 31)
    ids = p.publish(b"a", attributes={"k": "v"}).message_ids
    [message] = cluster.json("sub", f"{p.id}.billing", "--exit")
    assert (message["message_id"], message["data"], message["attributes"]) == (ids[0], "a", {"k": "v"})
    cluster.run("topic", "create", f"{p.id}.native")
    odd = p.new_topic("a~b+c%", labels={"quorate-partitions": "2"})
    pages = p.publisher.list_topics({"project": p.path, "page_size": 2}).pages
    assert [[it.name for it in page.topics] for page in pages] == [[odd, f"{p.path}/topics/native"], [p.topic]]
    assert list(p.publisher.list_topic_subscriptions(topic=p.topic)) == [name]


def test_an_update_changes_the_fields_of_its_mask(p):
    name = p.subscribe(labels={"a": "b"}, dead_letter_policy={"dead_letter_topic": p.new_topic("dead")})

    def update(*paths, **fields):
        return p.subscriber.update_subscription(subscription={"name": name, **fields}, update_mask={"paths": paths})

    changed = update("retry_policy", "dead_letter_policy.max_delivery_attempts", retry_policy={}, dead_letter_policy={"max_delivery_attempts": 9})
    assert (changed.retry_policy.minimum_backoff.seconds, changed.dead_letter_policy.max_delivery_attempts, changed.labels) == (10, 9, {"a": "b"})
    assert "dead_letter_policy" not in update("dead_letter_policy")
    for paths in [["filter"], ["topic"], []]:
        with pytest.raises(errors.InvalidArgument, match="update_mask"):
            update(*paths)


def test_wrong_requests_are_refused_by_name_and_publish_nothing(p):
    name = p.subscribe()
    mixed = [{"data": b"good"}, {"attributes": {"k": "x" * 2000}}]
    for error, text, request in [
        (errors.AlreadyExists, "orders", lambda: p.new_topic("orders")),
        (errors.AlreadyExists, "exists", lambda: p.subscribe(name=name)),
        (errors.NotFound, "nowhere", lambda: p.publish(b"a", topic=f"{p.path}/topics/nowhere")),
        (errors.InvalidArgument, "goog", lambda: p.new_topic("google")),
        (errors.InvalidArgument, "ack_deadline_seconds.*5.*10 to 600", lambda: p.subscribe(ack_deadline_seconds=5)),
        (errors.InvalidArgument, "filter.*at byte 1", lambda: p.subscribe(filter="size > 1")),
        (errors.InvalidArgument, r"messages\[1\]", lambda: p.publish(b"a", b"")),
        (errors.InvalidArgument, "1001.*1000", lambda: p.publish(*[b"a"] * 1001)),
        (errors.InvalidArgument, "request size", lambda: p.publish(b"a" * 11_000_000)),
        (errors.InvalidArgument, "2000", lambda: p.publisher.publish(topic=p.topic, messages=mixed)),
        (errors.InvalidArgument, "push.allowed_urls", lambda: p.subscribe(push_config={"push_endpoint": "https://example.com"})),
        (errors.MethodNotImplemented, "bigquery_config", lambda: p.subscribe(bigquery_config={"table": "t"})),
    ]:
        with pytest.raises(error, match=text):
            request()
    p.publish(b"a" * 10_000_000)
    assert len(data(p.pull(name))) == 10_000_000


def test_a_subscription_outlives_its_topic_and_can_be_detached(cluster, p):
    kept, detached = p.subscribe(), p.subscribe()
    p.publish(b"old")
    _, responses = p.stream(detached)
    take(responses, 1)
    p.publisher.detach_subscription({"subscription": detached})
    assert p.subscriber.get_subscription(subscription=detached).detached
    with pytest.raises(grpc.RpcError, match="FAILED_PRECONDITION"):
        next(responses)
    p.publisher.delete_topic(topic=p.topic)
    assert list(p.publisher.list_topics(project=p.path)) == []
    p.new_topic("orders")
    cluster.run("dev", "restart", "all")
    assert list(p.publisher.list_topic_subscriptions(topic=p.topic)) == []
    assert p.subscriber.get_subscription(subscription=kept).topic == "_deleted-topic_"
    assert data(p.pull(kept)) == b"old"
    for name in [kept, detached]:
        p.subscriber.delete_subscription(subscription=name)
    assert [it["name"] for it in cluster.json("topic", "ls") if p.id in it["name"]] == [f"{p.id}.orders"]


def test_filters_have_googles_grammar(p):
    expected = {
        'attributes.lang = "en"': b"en",
        'attributes.lang != "en"': b"none de",
        'attributes:lang AND NOT hasPrefix(attributes.lang, "e")': b"de",
        r'-attributes:lang OR (attributes."lang" = "\u0064e" AND attributes:lang)': b"none de",
    }
    names = {p.subscribe(filter=text): wanted for text, wanted in expected.items()}
    for language in ["none", "en", "de"]:
        p.publish(language.encode(), attributes={} if language == "none" else {"lang": language})
    for name, wanted in names.items():
        assert data(p.pull(name, len(wanted.split()))) == wanted
    assert {it.filter for it in p.subscriber.list_subscriptions(project=p.path)} == set(expected)


def test_nacks_end_in_a_dead_letter_with_googles_attributes(p):
    dead = p.new_topic("dead")
    letters = p.subscribe(topic=dead)
    name = p.subscribe(name=f"{p.path}/subscriptions/billing", dead_letter_policy={"dead_letter_topic": dead})
    p.publish(b"poison")
    for attempt in range(1, 6):
        got = p.pull(name)
        assert got[0].delivery_attempt == attempt
        p.nack(name, got)
    [letter] = p.pull(letters)
    facts = [letter.message.attributes[f"CloudPubSubDeadLetterSource{it}"] for it in ["DeliveryCount", "Subscription", "SubscriptionProject"]]
    assert (facts, letter.delivery_attempt) == (["5", "billing", p.id], 0)


def test_a_redelivery_brings_back_later_messages_of_its_key_although_they_were_acked(p):
    name = p.subscribe(enable_message_ordering=True)
    p.publish(b"1", b"2", b"3", ordering_key="k")
    _, responses = p.stream(name)
    first = take(responses, 3)
    p.ack(name, [first[2], first[0]])
    p.nack(name, [first[1]])
    again = take(responses, 2)
    assert data(again) == b"2 3"
    p.publish(b"4", ordering_key="k")
    for one in reversed(again):
        p.ack(name, [one])
    assert data(take(responses, 1)) == b"4"


def test_exactly_once_delivery_refuses_an_outdated_ack_id(p):
    name = p.subscribe(enable_exactly_once_delivery=True)
    p.publish(b"a")
    old = p.pull(name)
    p.nack(name, old)
    with pytest.raises(errors.InvalidArgument) as refused:
        p.ack(name, old)
    assert dict(refused.value.metadata) == {old[0].ack_id: "PERMANENT_FAILURE_INVALID_ACK_ID"}
    requests, responses = p.stream(name)
    new = take(responses, 1)
    requests.put({"ack_ids": [new[0].ack_id, "nonsense"]})
    confirmed = next(responses).acknowledge_confirmation
    assert (confirmed.ack_ids, confirmed.invalid_ack_ids) == ([new[0].ack_id], ["nonsense"])
    p.ack(name, new)
    requests.put({})
    assert next(responses).subscription_properties.exactly_once_delivery_enabled


@pytest.mark.parametrize("limit", [{"max_outstanding_messages": 2}, {"max_outstanding_bytes": 2}])
def test_flow_control_follows_acks_at_other_nodes_and_seeks(p, limit):
    for node in range(3):
        name = p.subscribe()
        p.publish(b"1", b"2", b"3", b"4", b"5")
        _, responses = p.stream(name, node, **limit)
        held = take(responses, 2)
        assert (data(held), data(p.pull(name))) == (b"1 2", b"3")
        p.ack(name, held[:1])
        assert (data(take(responses, 1)), data(p.pull(name))) == (b"4", b"5")
        p.subscriber.seek({"subscription": name, "time": {"seconds": 1}})
        assert data(take(responses, 2)) == b"2 3"


def test_a_stream_has_its_own_ack_deadline_and_ends_with_unavailable(cluster, p):
    name = p.subscribe()
    p.publish(b"a")
    _, responses = p.stream(name, stream_ack_deadline_seconds=1, max_outstanding_messages=1)
    assert data(take(responses, 2)) == b"a a"
    cluster.run("dev", "restart", "1")
    with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
        list(responses)


def test_seek_replays_what_was_retained(p):
    p.publish(b"before")
    plain, retaining = p.subscribe(), p.subscribe(retain_acked_messages=True)
    p.publish(b"1", b"2", b"3")
    for name, replayed in [(plain, b"1 3"), (retaining, b"1 2 3")]:
        p.ack(name, p.pull(name, 3)[1:2])
        p.subscriber.seek({"subscription": name, "time": {"seconds": 1}})
        assert data(p.pull(name, len(replayed.split()))) == replayed
    snapshot = p.subscriber.create_snapshot(name=f"{p.path}/snapshots/monday", subscription=plain).name
    assert list(p.publisher.list_topic_snapshots(topic=p.topic)) == [snapshot]
    p.subscriber.seek({"subscription": retaining, "snapshot": snapshot})
    assert data(p.pull(retaining, 2)) == b"1 3"
    p.subscriber.seek({"subscription": plain, "time": datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=2)})
    p.publish(b"4")
    assert data(p.pull(plain)) == b"4"
    p.subscriber.delete_snapshot(snapshot=snapshot)
    with pytest.raises(errors.NotFound):
        p.subscriber.seek({"subscription": plain, "snapshot": snapshot})


@pytest.mark.parametrize(
    "kind, definition",
    [
        ("AVRO", '{"type":"record","name":"Order","fields":[{"name":"FIELD","type":"int"}]}'),
        ("PROTOCOL_BUFFER", 'syntax = "proto3"; message Order { int32 FIELD = 1; }'),
    ],
)
def test_a_topic_takes_messages_that_match_a_revision_of_its_schema(p, kind, definition):
    old, new = ({"type_": kind, "definition": definition.replace("FIELD", field)} for field in "ab")
    with pytest.raises(errors.InvalidArgument, match="schema.definition"):
        p.schemas.validate_schema(parent=p.path, schema={"type_": kind, "definition": definition.replace("int", "x")})
    first = p.schemas.create_schema(parent=p.path, schema_id="order", schema=old)
    second = p.schemas.commit_schema(name=first.name, schema=new)
    p.topic = p.new_topic("typed", schema_settings={"schema": first.name, "encoding": "JSON"})
    name = p.subscribe()
    with pytest.raises(errors.InvalidArgument, match=r"messages\[1\] failed schema validation"):
        p.publish(b'{"b":0}', b'{"c":1}')
    p.publish(b'{"a":1}', b'{"b":1}')
    assert [it.message.attributes["googclient_schemarevisionid"] for it in p.pull(name, 2)] == [first.revision_id, second.revision_id]
    narrowed = {"name": p.topic, "schema_settings": {"first_revision_id": second.revision_id}}
    p.publisher.update_topic(topic=narrowed, update_mask={"paths": ["schema_settings.first_revision_id"]})
    with pytest.raises(errors.InvalidArgument):
        p.publish(b'{"a":1}')
    third = p.schemas.rollback_schema(name=first.name, revision_id=first.revision_id)
    p.schemas.delete_schema_revision(name=f"{first.name}@{first.revision_id}")
    assert [it.revision_id for it in p.schemas.list_schema_revisions({"name": first.name, "page_size": 1})] == [third.revision_id, second.revision_id]
    p.schemas.validate_message({"name": first.name, "message": b'{"a":1}', "encoding": "JSON"})
    p.schemas.delete_schema(name=first.name)
    assert p.publisher.get_topic(topic=p.topic).schema_settings.schema == "_deleted-schema_"
    with pytest.raises(errors.FailedPrecondition):
        p.publish(b'{"a":1}')


def test_a_thousand_failed_acks_fit_the_trailers_of_a_default_channel(p):
    name = p.subscribe(enable_exactly_once_delivery=True)
    p.publish(*[b"a"] * 1000)
    old = p.pull(name, 1000)
    p.nack(name, old[:-1])
    with pytest.raises(errors.InvalidArgument) as refused:
        p.ack(name, old)
    assert refused.value.metadata[old[-1].ack_id].startswith("TRANSIENT_")


def test_large_messages_fill_the_window_at_every_node(p):
    names = [p.subscribe() for _ in range(3)]
    for _ in range(12):
        p.publish(*[b"a" * 1_000_000] * 8)
    for node, name in enumerate(names):
        assert len(take(p.stream(name, node, max_outstanding_messages=96)[1], 96)) == 96


def test_messages_stay_while_their_dead_letter_topic_is_deleted(p):
    dead = p.new_topic("dead")
    name = p.subscribe(dead_letter_policy={"dead_letter_topic": dead})
    p.publisher.delete_topic(topic=dead)
    p.publish(b"poison")
    for _ in range(5):
        p.nack(name, p.pull(name))
    assert p.pull(name)[0].delivery_attempt == 6


def test_an_update_leaves_a_native_topic_its_retention(cluster, p):
    cluster.run("topic", "create", f"{p.id}.native")
    topic = {"name": f"{p.path}/topics/native", "labels": {"a": "b"}}
    assert p.publisher.update_topic(topic=topic, update_mask={"paths": ["labels"]}).message_retention_duration.days == 7


def test_a_restore_brings_back_settings_schemas_and_snapshots(cluster, p, tmp_path):
    schema = p.schemas.create_schema(parent=p.path, schema_id="number", schema={"type_": "AVRO", "definition": '"int"'})
    p.topic = p.new_topic("typed", labels={"team": "a"}, schema_settings={"schema": schema.name, "encoding": "JSON"})
    name = p.subscribe(labels={"team": "b"}, filter="NOT attributes:skip")
    p.publish(b"1", b"2", b"3")
    first, second, _ = p.pull(name, 3)
    p.ack(name, [second])
    snapshot = p.subscriber.create_snapshot(name=f"{p.path}/snapshots/monday", subscription=name).name
    p.ack(name, [first])
    cluster.run("backup", "create", tmp_path / "backup")

    target = Cluster(tmp_path)
    try:
        target.run("restore", tmp_path / "backup")
        q = Project(target)
        assert q.publisher.get_topic(topic=p.topic) == p.publisher.get_topic(topic=p.topic)
        assert q.subscriber.get_subscription(subscription=name) == p.subscriber.get_subscription(subscription=name)
        assert data(q.pull(name)) == b"3"
        q.subscriber.seek({"subscription": name, "snapshot": snapshot})
        assert data(q.pull(name, 2)) == b"1 3"
        with pytest.raises(errors.InvalidArgument, match="schema validation"):
            q.publish(b"x", topic=p.topic)
    finally:
        target.run("dev", "stop")
