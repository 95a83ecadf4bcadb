"""A closed cluster: TLS, API keys, and IAM policies that are enforced."""

import grpc
import pytest
from google import pubsub_v1 as api
from google.api_core import exceptions as errors
from google.cloud import pubsub_v1
from google.oauth2.credentials import Credentials

OPTIONS = ["--secure", "--nodes", "1"]
TOPIC, SUBSCRIPTION = "projects/shop/topics/orders", "projects/shop/subscriptions/billing"


def clients(cluster, name, pattern):
    cluster.run("access", "key", "create", name, "--role", "owner", "--on", pattern, "--file", str(cluster.home / name))
    options = {"credentials": Credentials((cluster.home / name).read_text().strip()), "client_options": {"api_endpoint": cluster.servers[0]}}
    return api.PublisherClient(**options), pubsub_v1.SubscriberClient(**options), api.SchemaServiceClient(**options)


def test_keys_and_policies_decide(cluster, monkeypatch):
    with pytest.raises(errors.Unauthenticated):
        pubsub_v1.PublisherClient().list_topics(project="projects/shop")
    (cluster.home / "ca.pem").write_text(cluster.run("access", "ca"))
    monkeypatch.setenv("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", str(cluster.home / "ca.pem"))
    monkeypatch.delenv("PUBSUB_EMULATOR_HOST")
    owner, subscriptions, _ = clients(cluster, "shop.owner", "shop.*")
    publisher, subscriber, schemas = clients(cluster, "shop.guest", "guest.*")
    owner.create_topic(name=TOPIC)
    subscriptions.create_subscription(name=SUBSCRIPTION, topic=TOPIC)
    assert list(publisher.list_topics(project="projects/default")) == []
    for request in [
        lambda: publisher.publish(topic="projects/default/topics/shop.orders", messages=[{"data": b"a"}]),
        lambda: publisher.delete_topic(topic=TOPIC),
        lambda: publisher.detach_subscription({"subscription": SUBSCRIPTION}),
        lambda: publisher.set_iam_policy({"resource": TOPIC, "policy": {}}),
        lambda: subscriber.create_subscription(name="projects/guest/subscriptions/spy", topic=TOPIC),
        lambda: subscriber.create_snapshot(name="projects/guest/snapshots/spy", subscription=SUBSCRIPTION),
        lambda: subscriber.pull(subscription=SUBSCRIPTION, max_messages=1),
        lambda: subscriber.subscribe(SUBSCRIPTION, print).result(60),
        lambda: schemas.create_schema(parent="projects/shop", schema_id="order", schema={}),
    ]:
        with pytest.raises(errors.PermissionDenied):
            request()

    for resource, role in [(TOPIC, "publisher"), (SUBSCRIPTION, "subscriber")]:
        policy = owner.get_iam_policy({"resource": resource})
        policy.bindings.add(role=f"roles/pubsub.{role}", members=["serviceAccount:shop.guest"])
        owner.set_iam_policy({"resource": resource, "policy": policy})
        assert owner.get_iam_policy({"resource": resource}).bindings == policy.bindings
    asked = {"resource": TOPIC, "permissions": ["pubsub.topics.publish", "pubsub.topics.delete"]}
    assert publisher.test_iam_permissions(asked).permissions == ["pubsub.topics.publish"]
    publisher.publish(topic=TOPIC, messages=[{"data": b"a"}])
    stream = subscriber.subscribe(SUBSCRIPTION, lambda _: owner.set_iam_policy({"resource": SUBSCRIPTION, "policy": {}}))
    with pytest.raises((errors.PermissionDenied, grpc.RpcError), match="subscriptions.consume"):
        stream.result(60)
