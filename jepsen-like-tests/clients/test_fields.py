"""The effect of single fields in Google's requests: labels, pages, schemas, backoffs, streams, push and IAM."""

import base64
import datetime
import json
import queue
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc
import pytest
from google import pubsub_v1 as api
from google.api_core import exceptions as errors
from test_api import Project, data, take

TRANSFORMS = [{"javascript_udf": {"function_name": "keep", "code": "function keep(message) { return message; }"}}]


@pytest.fixture
def p(cluster):
    return Project(cluster)


@pytest.fixture
def endpoint():
    """Yields the URL of a push endpoint, and a function that waits for the headers and the body of its next request."""
    requests = queue.Queue()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            requests.put((self.headers, self.rfile.read(int(self.headers["content-length"]))))
            self.send_response(204)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield f"http://127.0.0.1:{server.server_port}/", lambda: requests.get(timeout=60)
        server.shutdown()


def native_name(p, name):
    return f"{p.id}.{name.split('/')[-1]}"


def record(field):
    """An Avro schema whose messages have only this field."""
    definition = {"type": "record", "name": "Order", "fields": [{"name": field, "type": "int"}]}
    return {"type_": "AVRO", "definition": json.dumps(definition)}


def create_revisions(p, *fields):
    """Creates the schema `order`, with a revision for each field. Returns its name, and the ids of the revisions."""
    first = p.schemas.create_schema(parent=p.path, schema_id="order", schema=record(fields[0]))
    later = [p.schemas.commit_schema(name=first.name, schema=record(field)) for field in fields[1:]]
    return first.name, [it.revision_id for it in [first, *later]]


def readers(*members):
    """The bindings of a policy that lets these members read a topic."""
    return [{"role": "roles/pubsub.subscriber", "members": members}]


def test_a_topic_and_a_snapshot_keep_the_labels_of_their_creation(cluster, p):
    topic = p.new_topic("labelled", labels={"team": "a", "quorate-partitions": "2"})
    assert p.publisher.get_topic(topic=topic).labels == {"team": "a", "quorate-partitions": "2"}
    assert cluster.json("topic", "get", native_name(p, topic))[0]["partitions"] == 2

    snapshot = f"{p.path}/snapshots/monday"
    p.subscriber.create_snapshot({"name": snapshot, "subscription": p.subscribe(), "labels": {"team": "b"}})
    assert p.subscriber.get_snapshot(snapshot=snapshot).labels == {"team": "b"}


def test_an_unsupported_setting_is_refused_by_name_and_creates_nothing(p):
    for field, value in {
        "ingestion_data_source_settings": {"cloud_storage": {"bucket": "orders"}},
        "kms_key_name": f"{p.path}/locations/eu/keyRings/ring/cryptoKeys/key",
        "message_transforms": TRANSFORMS,
        "tags": {"shop/stage": "test"},
    }.items():
        with pytest.raises(errors.MethodNotImplemented, match=field):
            p.new_topic("refused", **{field: value})
        with pytest.raises(errors.MethodNotImplemented, match=field):
            p.publisher.update_topic(topic={"name": p.topic, field: value}, update_mask={"paths": [field]})
    assert [it.name for it in p.publisher.list_topics(project=p.path)] == [p.topic]

    name = p.subscribe()
    token = {"service_account_email": "push@example.com"}
    for field, value in {
        "bigtable_config": {"table": "orders"},
        "cloud_storage_config": {"bucket": "orders"},
        "message_transforms": TRANSFORMS,
        "push_config": {"push_endpoint": "http://127.0.0.1:1/", "oidc_token": token},
        "tags": {"shop/stage": "test"},
    }.items():
        with pytest.raises(errors.MethodNotImplemented, match=field):
            p.subscribe(**{field: value})
        with pytest.raises(errors.MethodNotImplemented, match=field):
            p.subscriber.update_subscription(subscription={"name": name, field: value}, update_mask={"paths": [field]})
    assert [it.name for it in p.subscriber.list_subscriptions(project=p.path)] == [name]


def test_subscriptions_snapshots_and_schemas_are_listed_in_pages(p):
    ids = ["first", "second", "third"]
    for it in ids:
        subscription = p.subscribe(name=f"{p.path}/subscriptions/{it}")
        p.subscriber.create_snapshot(name=f"{p.path}/snapshots/{it}", subscription=subscription)
        p.schemas.create_schema(parent=p.path, schema_id=it, schema=record("a"))

    for collection, method, scope in [
        ("subscriptions", p.subscriber.list_subscriptions, {"project": p.path}),
        ("subscriptions", p.publisher.list_topic_subscriptions, {"topic": p.topic}),
        ("snapshots", p.subscriber.list_snapshots, {"project": p.path}),
        ("snapshots", p.publisher.list_topic_snapshots, {"topic": p.topic}),
        ("schemas", p.schemas.list_schemas, {"parent": p.path}),
    ]:
        first = method({**scope, "page_size": 2})
        second = method({**scope, "page_size": 2, "page_token": first.next_page_token})
        # The lists of a topic have names, and the others have resources.
        pages = [[getattr(it, "name", it) for it in getattr(page, collection)] for page in (first, second)]
        names = [f"{p.path}/{collection}/{it}" for it in ids]
        assert (pages, second.next_page_token) == ([names[:2], names[2:]], ""), method.__name__


def test_only_the_full_view_has_the_definition_of_a_schema(p):
    name, _ = create_revisions(p, "a")
    for view, definition in {"BASIC": "", "FULL": record("a")["definition"]}.items():
        [listed] = p.schemas.list_schemas({"parent": p.path, "view": view})
        [revision] = p.schemas.list_schema_revisions({"name": name, "view": view})
        got = p.schemas.get_schema({"name": name, "view": view})
        for schema in (listed, revision, got):
            assert (schema.type_, schema.definition) == (api.Schema.Type.AVRO, definition)


def test_a_schema_gets_its_name_from_the_request_and_not_from_its_own_field(p):
    name, other = f"{p.path}/schemas/order", f"{p.path}/schemas/other"
    created = p.schemas.create_schema(parent=p.path, schema_id="order", schema={**record("a"), "name": other})
    committed = p.schemas.commit_schema(name=name, schema={**record("b"), "name": other})
    assert (created.name, committed.name) == (name, name)
    assert [it.name for it in p.schemas.list_schemas(parent=p.path)] == [name]


def test_a_validation_has_the_same_verdict_in_every_project_and_stores_nothing(p):
    for parent in [p.path, "projects/unused"]:
        p.schemas.validate_schema(parent=parent, schema=record("a"))
        with pytest.raises(errors.InvalidArgument, match="schema.definition"):
            p.schemas.validate_schema(parent=parent, schema={"type_": "AVRO", "definition": "{"})

        request = {"parent": parent, "schema": record("a"), "encoding": "JSON"}
        p.schemas.validate_message({**request, "message": b'{"a":1}'})
        with pytest.raises(errors.InvalidArgument, match="failed schema validation"):
            p.schemas.validate_message({**request, "message": b'{"b":1}'})
        assert list(p.schemas.list_schemas(parent=parent)) == []


def test_a_revision_is_deleted_by_the_id_in_its_name_or_else_by_the_deprecated_field(p):
    name, (first, second, third) = create_revisions(p, "a", "b", "c")

    def remaining():
        return [it.revision_id for it in p.schemas.list_schema_revisions(name=name)]

    p.schemas.delete_schema_revision(name=name, revision_id=second)
    assert remaining() == [third, first]
    p.schemas.delete_schema_revision(name=f"{name}@{first}", revision_id=third)
    assert remaining() == [third]


def test_a_topic_refuses_messages_of_a_revision_after_its_last_one(p):
    name, (_, second, _) = create_revisions(p, "a", "b", "c")
    topic = p.new_topic("typed", schema_settings={"schema": name, "encoding": "JSON", "last_revision_id": second})
    assert p.publisher.get_topic(topic=topic).schema_settings.last_revision_id == second
    p.publish(b'{"a":1}', b'{"b":1}', topic=topic)
    with pytest.raises(errors.InvalidArgument, match="failed schema validation"):
        p.publish(b'{"c":1}', topic=topic)


def test_a_backoff_doubles_from_its_minimum_up_to_its_maximum(cluster, p):
    policy = {"minimum_backoff": {"seconds": 100}, "maximum_backoff": {"seconds": 250}}
    # Each subscription retries at once until the attempt whose pause is measured, so that the test waits for no pause.
    pauses = {p.subscribe(): (attempt, seconds) for attempt, seconds in [(1, 100), (2, 200), (3, 250)]}
    [message_id] = p.publish(b"a").message_ids
    for name, (attempt, seconds) in pauses.items():
        received = p.pull(name)
        for _ in range(attempt - 1):
            p.nack(name, received)
            received = p.pull(name)
        changed = {"name": name, "retry_policy": policy}
        p.subscriber.update_subscription(subscription=changed, update_mask={"paths": ["retry_policy"]})
        # A read makes its node learn the change, and any of them may lead the partition.
        for node in p.nodes:
            assert node.get_subscription(subscription=name).retry_policy == api.RetryPolicy(policy)

        before = time.time()
        p.nack(name, received)
        [status] = cluster.json("message", "status", message_id, "--subscription", native_name(p, name))
        due = datetime.datetime.strptime(status["next_time"], "%Y-%m-%dT%H:%M:%S.%f%z")
        paused_at = due.timestamp() - seconds
        assert before - 1 <= paused_at <= time.time() + 1


def test_a_stream_gives_each_ack_id_its_own_deadline(p):
    name = p.subscribe()
    p.publish(b"kept", b"returned")
    requests, responses = p.stream(name)
    ids = [it.ack_id for it in take(responses, 2)]
    requests.put({"modify_deadline_ack_ids": ids, "modify_deadline_seconds": [600, 0]})
    assert data(take(responses, 1)) == b"returned"

    requests.put({"modify_deadline_ack_ids": ids, "modify_deadline_seconds": [600]})
    with pytest.raises(grpc.RpcError, match="modify_deadline_seconds"):
        list(responses)


def test_the_client_id_of_a_stream_names_its_consumer(cluster, p):
    name = p.subscribe()
    p.publish(b"a")
    requests, responses = p.stream(name, client_id="till-7")
    take(responses, 1)
    [shown] = cluster.json("subscription", "get", native_name(p, name))
    assert [it["name"] for it in shown["consumers"]] == ["till-7"]
    requests.put(None)


@pytest.mark.parametrize("write_metadata", [False, True])
def test_a_push_without_a_wrapper_has_metadata_in_its_headers_only_on_request(p, endpoint, write_metadata):
    url, receive = endpoint
    p.subscribe(push_config={"push_endpoint": url, "no_wrapper": {"write_metadata": write_metadata}})
    [message_id] = p.publish(b"tea", attributes={"region": "eu"}).message_ids
    headers, body = receive()
    metadata = (headers["region"], headers["x-goog-pubsub-message-id"])
    assert (body, metadata) == (b"tea", ("eu", message_id) if write_metadata else (None, None))


def test_the_pubsub_wrapper_replaces_a_format_that_googles_api_lacks(cluster, p, endpoint):
    url, receive = endpoint
    name = f"{p.path}/subscriptions/mailer"
    push = ["--push", url, "--push-format", "cloudevent"]
    cluster.run("subscription", "create", native_name(p, name), "--topic", native_name(p, p.topic), *push)

    def modify(**wrapper):
        p.subscriber.modify_push_config(subscription=name, push_config={"push_endpoint": url, **wrapper})
        return cluster.json("subscription", "get", native_name(p, name))[0]["push"]["format"]

    assert modify() == "cloudevent"
    assert modify(pubsub_wrapper={}) == "wrapped"
    p.publish(b"tea")
    posted = json.loads(receive()[1])
    assert (posted["subscription"], base64.b64decode(posted["message"]["data"])) == (name, b"tea")


def test_a_push_config_takes_only_the_attribute_of_a_supported_version(p):
    def subscribe(attributes):
        return p.subscribe(push_config={"push_endpoint": "http://127.0.0.1:1/", "attributes": attributes})

    # Both names stand for the same format.
    for version in ["v1", "v1beta2"]:
        name = subscribe({"x-goog-version": version})
        assert p.subscriber.get_subscription(subscription=name).push_config.attributes == {"x-goog-version": "v1"}
    for attributes in [{"x-goog-version": "v1beta1"}, {"region": "v1"}]:
        with pytest.raises(errors.InvalidArgument, match="push_config.attributes"):
            subscribe(attributes)


def test_a_policy_with_an_outdated_etag_changes_nothing(p):
    def set_policy(member, etag):
        return p.publisher.set_iam_policy({"resource": p.topic, "policy": {"bindings": readers(member), "etag": etag}})

    empty = p.publisher.get_iam_policy({"resource": p.topic})
    first = set_policy("user:ann", empty.etag)
    with pytest.raises(errors.GoogleAPICallError, match="policy.etag: the policy has changed"):
        set_policy("user:bob", empty.etag)
    assert p.publisher.get_iam_policy({"resource": p.topic}) == first
    assert set_policy("user:bob", first.etag).bindings[0].members == ["user:bob"]


def test_a_policy_has_version_1_because_a_condition_is_refused(p):
    request = {"resource": p.topic, "policy": {"version": 3, "bindings": readers("user:ann")}}
    stored = p.publisher.set_iam_policy(request)
    assert (stored.version, stored.bindings[0].members) == (1, ["user:ann"])

    [binding] = readers("user:bob")
    binding["condition"] = {"expression": 'request.time < timestamp("2020-01-01T00:00:00Z")'}
    with pytest.raises(errors.MethodNotImplemented, match="bindings.condition"):
        p.publisher.set_iam_policy({"resource": p.topic, "policy": {"version": 3, "bindings": [binding]}})
    assert p.publisher.get_iam_policy({"resource": p.topic}) == stored
