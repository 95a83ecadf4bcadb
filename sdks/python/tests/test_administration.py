import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from waiting import fails, on_event_loop

from quorate import AsyncClient, Client, DeadLetter, Exponential, Retention
from quorate.testing import DevCluster


def test_a_topic_is_created_changed_and_deleted(client: Client) -> None:
    created = client.topics.create("books", partitions=2, retention=Retention(age=timedelta(days=1)), labels={"a": "b"})
    assert (created.partitions, created.retention.age.seconds) == (2, 86_400)
    with fails("TOPIC_EXISTS"):
        client.topics.create("books")
    with fails("TOPIC_NOT_KEYED"):
        client.topics.create("books", keyed=True, if_missing=True)
    updated = client.topics.update("books", partitions=3)
    assert (updated.partitions, dict(updated.labels)) == (3, {"a": "b"})
    assert "books" in [topic.name for topic in client.topics.list()]
    client.topics.delete("books")
    with fails("TOPIC_NOT_FOUND"):
        client.topics.get("books")


def test_concurrent_creators_get_the_same_topic(client: Client) -> None:
    with ThreadPoolExecutor(4) as threads:
        ids = set(threads.map(lambda _: client.topics.create("books", if_missing=True).topic_id, range(4)))
    assert len(ids) == 1


def test_a_subscription_is_changed_moved_and_deleted(client: Client, jobs: None) -> None:
    client.topics.create("failed")
    client.publish("jobs", "old")
    client.subscriptions.create("late", "jobs", retry=Exponential(1, 2), dead_letter=DeadLetter("failed"))
    updated = client.subscriptions.update("late", retry=[1, 2.5], dead_letter=None)
    assert [pause.ToMilliseconds() for pause in updated.retry_policy.explicit.pauses] == [1000, 2500]
    assert not updated.HasField("dead_letter_policy")
    with fails("SUBSCRIPTION_EXISTS"):
        client.subscriptions.create("late", "failed", if_missing=True)
    client.subscriptions.seek("late", "earliest")
    with client.subscriber("late") as deliveries:
        assert next(deliveries).text == "old"
    client.subscriptions.delete("late")
    assert [it.name for it in client.subscriptions.list("jobs")] == ["workers"]


def test_a_misspelled_setting_is_an_error(client: Client) -> None:
    with pytest.raises(TypeError, match="partition"):
        client.topics.create("books", partition=2)  # type: ignore[call-arg]


def test_one_reachable_address_is_enough(quorate_cluster: DevCluster) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        refusing = f"127.0.0.1:{unused.getsockname()[1]}"
        with Client([refusing, *quorate_cluster.servers]) as client:
            assert client.subscriptions.list() == []
        with Client(refusing) as client, fails("UNREACHABLE") as raised:
            client.topics.list()
    assert refusing in raised.value.message


def test_a_closed_client_refuses_requests(quorate_cluster: DevCluster) -> None:
    client = quorate_cluster.client()
    client.close()
    with fails("CLIENT_CLOSED"):
        client.topics.list()


@pytest.mark.parametrize("servers", ["", "localhost", "http://localhost:1", []])
def test_a_malformed_address_is_refused(servers: str | list[str]) -> None:
    with pytest.raises(ValueError, match="host:port"):
        Client(servers)


def test_the_next_message_follows_a_change_of_its_topic(client: Client) -> None:
    for _ in range(3):
        client.topics.create("books")
        assert client.publish("books", "first").offset == 0
        client.topics.update("books", partitions=2)
        assert client.publish("books", "second", partition=1).partition == 1
        client.topics.delete("books")


@on_event_loop
async def test_concurrent_messages_all_learn_that_their_topic_is_missing(client: Client) -> None:
    async with AsyncClient() as aio:
        errors = await asyncio.gather(*(aio.publish("missing", n) for n in range(20)), return_exceptions=True)
    assert {str(error).partition(":")[0] for error in errors} == {"TOPIC_NOT_FOUND"}
