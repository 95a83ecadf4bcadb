"""A request that is repeated with its `request_id` isn't applied again, even if another change came in between."""

from uuid import uuid4

import pytest
from google.protobuf.field_mask_pb2 import FieldMask

from quorate import Client, v1

LABELS = FieldMask(paths=["labels"])


@pytest.fixture
def request_id() -> str:
    return uuid4().hex


def test_a_repeated_update_of_a_topic_keeps_a_later_one(client: Client, jobs: None, request_id: str) -> None:
    topic = v1.Topic(name="jobs", labels={"team": "first"})
    update = v1.UpdateTopicRequest(topic=topic, update_mask=LABELS, request_id=request_id)
    assert client.call(update, v1.UpdateTopicResponse).topic.labels["team"] == "first"
    client.topics.update("jobs", labels={"team": "later"})
    client.call(update, v1.UpdateTopicResponse)
    assert client.topics.get("jobs").labels["team"] == "later"


def test_a_repeated_deletion_keeps_a_new_topic_of_the_same_name(client: Client, jobs: None, request_id: str) -> None:
    deletion = v1.DeleteTopicRequest(name="jobs", request_id=request_id)
    client.call(deletion, v1.DeleteTopicResponse)
    new = client.topics.create("jobs")
    client.call(deletion, v1.DeleteTopicResponse)
    assert client.topics.get("jobs").topic_id == new.topic_id


def test_a_repeated_update_of_a_subscription_keeps_a_later_one(client: Client, jobs: None, request_id: str) -> None:
    subscription = v1.Subscription(name="workers", labels={"team": "first"})
    update = v1.UpdateSubscriptionRequest(subscription=subscription, update_mask=LABELS, request_id=request_id)
    assert client.call(update, v1.UpdateSubscriptionResponse).subscription.labels["team"] == "first"
    client.subscriptions.update("workers", labels={"team": "later"})
    client.call(update, v1.UpdateSubscriptionResponse)
    assert client.subscriptions.get("workers").labels["team"] == "later"


def test_a_repeated_pause_keeps_a_later_resumption(client: Client, jobs: None, request_id: str) -> None:
    pause = v1.PauseSubscriptionRequest(name="workers", request_id=request_id)
    assert client.call(pause, v1.PauseSubscriptionResponse).subscription.paused
    client.subscriptions.resume("workers")
    client.call(pause, v1.PauseSubscriptionResponse)
    assert not client.subscriptions.get("workers").paused


def test_a_repeated_resumption_keeps_a_later_pause(client: Client, jobs: None, request_id: str) -> None:
    client.subscriptions.pause("workers")
    resume = v1.ResumeSubscriptionRequest(name="workers", request_id=request_id)
    assert not client.call(resume, v1.ResumeSubscriptionResponse).subscription.paused
    client.subscriptions.pause("workers")
    client.call(resume, v1.ResumeSubscriptionResponse)
    assert client.subscriptions.get("workers").paused


def test_a_repeated_append_stores_nothing_and_gets_the_first_answer(client: Client, request_id: str) -> None:
    client.topics.create("accounts", keyed=True)
    accounts = client.streams("accounts")
    append = v1.AppendToStreamRequest(
        topic="accounts", key="ann", expected_version="any", events=[v1.Message(data=b"first")], request_id=request_id
    )
    answer = client.call(append, v1.AppendToStreamResponse)
    accounts.append("ann", "later", expected=answer.version)
    assert client.call(append, v1.AppendToStreamResponse) == answer
    assert [event.text for event in accounts.read("ann")[0]] == ["first", "later"]
