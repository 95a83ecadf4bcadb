"""Queues and compacted topics."""

import asyncio
import time
from datetime import timedelta

import pytest
from waiting import TIMEOUT, fails, on_event_loop, texts, until

from quorate import AsyncClient, Client, Compaction, QuorateError, Retention, v1


def cleanup(client: Client, topic: str) -> v1.CleanupStatus:
    return client.topics.get(topic).partition_status[0].cleanup


@pytest.fixture
def full(client: Client) -> None:
    """The queue `jobs`, which is full because its subscription `workers` has taken nothing."""
    client.topics.create("jobs", queue=True, retention=Retention(messages=5))
    client.subscriptions.create("workers", "jobs")
    # If the timeout ends during an attempt, the reason is DEADLINE_EXCEEDED, and only the text names the full queue.
    with pytest.raises(QuorateError, match="QUEUE_FULL"):
        for _ in range(1_000):
            client.publish("jobs", "old", timeout=2)


def test_the_settings_are_set_changed_and_removed(client: Client) -> None:
    queue = client.topics.create("jobs", queue=True, acknowledged_retention=timedelta(minutes=5))
    assert (queue.queue, queue.acknowledged_retention.seconds, queue.retention.HasField("age")) == (True, 300, False)
    assert client.topics.update("jobs", labels={"a": "b"}).queue
    plain = client.topics.update("jobs", queue=False, acknowledged_retention=None)
    assert not plain.queue and not plain.HasField("acknowledged_retention")

    assert client.topics.create("prices", compaction=Compaction()).HasField("compaction")
    set_to = client.topics.update("prices", compaction=Compaction(0, min_lag=2, max_lag=3)).compaction
    assert set_to.HasField("tombstone_retention")
    assert (set_to.tombstone_retention.seconds, set_to.min_lag.seconds, set_to.max_lag.seconds) == (0, 2, 3)
    assert not client.topics.update("prices", compaction=None).HasField("compaction")


def test_wrong_settings_are_refused(client: Client) -> None:
    with pytest.raises(TypeError, match="compaction is True"):
        client.topics.create("jobs", compaction=True)  # type: ignore[arg-type]
    with fails("INVALID_ARGUMENT"):
        client.topics.create("jobs", queue=True, retention=Retention(age=60))
    with fails("INVALID_ARGUMENT"):
        client.topics.create("jobs", compaction=Compaction(min_lag=-1))
    with fails("TOPIC_NOT_FOUND"):
        client.topics.compact("jobs")
    client.topics.create("jobs")
    with fails("INVALID_ARGUMENT"):
        client.topics.compact("jobs")


def test_compaction_keeps_the_last_message_of_each_key(client: Client) -> None:
    client.topics.create("prices", compaction=Compaction())
    for number in range(10):
        client.publish("prices", number, ordering_key=str(number % 2))
    client.topics.compact("prices")
    until(lambda: cleanup(client, "prices").rewrites and not cleanup(client, "prices").requested)
    assert [(it.offset, it.text) for it in client.reader("prices", stop_at_end=True)] == [(8, "8"), (9, "9")]


@pytest.mark.parametrize("deduplicated", [False, True])
@on_event_loop
async def test_a_publisher_waits_for_a_full_queue_and_keeps_its_order(
    client: Client, full: None, deduplicated: bool
) -> None:
    until(lambda: cleanup(client, "jobs").full)
    async with AsyncClient() as aio, aio.publisher("jobs", batch_messages=2, timeout=TIMEOUT) as publisher:
        receipts = [await publisher.send(n, deduplication_id=str(n) if deduplicated else None) for n in range(8)]
        assert not (await asyncio.wait(receipts, timeout=1.5))[0]
        received: list[int] = []
        async with aio.subscriber("workers") as deliveries:
            while len(received) < 8:
                job = await anext(deliveries)
                await job.ack()
                received += [] if job.text == "old" else [job.json()]
        offsets = [(await receipt).offset for receipt in receipts]
    assert sorted(received) == list(range(8))
    assert offsets == list(range(offsets[0], offsets[0] + 8))


@pytest.mark.parametrize("deduplication_id", [None, "1"])
@on_event_loop
async def test_every_message_that_a_full_queue_holds_up_names_it(
    client: Client, full: None, deduplication_id: str | None
) -> None:
    async with AsyncClient() as aio:
        publisher, began = aio.publisher("jobs", batch_messages=1, buffer_bytes=500, timeout=5), time.monotonic()
        in_flight = await publisher.send("new", deduplication_id=deduplication_id)
        # One call waits behind the batch, and the other for space in the buffer.
        for data in ("new", "new" * 200):
            with fails("QUEUE_FULL") as raised:
                await publisher.publish(data, timeout=1)
            assert raised.value.retryable and raised.value.metadata["limit"] == "5"
        with pytest.raises(QuorateError, match="QUEUE_FULL"):
            await in_flight
        assert time.monotonic() - began > 3
        with pytest.raises(QuorateError, match="QUEUE_FULL"):
            await publisher.close()
    assert set(texts(client, "jobs")) == {"old"}


@pytest.mark.parametrize("deduplication_id", [None, "1"])
@on_event_loop
async def test_a_cancelled_publish_that_is_still_queued_is_never_sent(
    client: Client, full: None, deduplication_id: str | None
) -> None:
    until(lambda: cleanup(client, "jobs").full)
    async with AsyncClient() as aio, aio.publisher("jobs", timeout=TIMEOUT) as publisher:
        await publisher.send("first")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(publisher.publish("cancelled", timeout=60, deduplication_id=deduplication_id), 1)
        await aio.topics.update("jobs", retention=Retention(messages=10_000))
        await publisher.publish("last")
    assert [text for text in texts(client, "jobs") if text != "old"] == ["first", "last"]


def test_only_a_new_tasks_topic_is_a_queue(client: Client) -> None:
    client.topics.create("old.tasks")
    for name in ("old", "new"):
        bus = client.bus(name, "till")
        bus.submit_task("mail", 1)
        bus.publish_event("placed", 1)
    assert [topic.name for topic in client.topics.list() if topic.queue] == ["new.tasks"]
