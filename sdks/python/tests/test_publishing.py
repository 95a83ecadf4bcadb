import asyncio
import concurrent.futures
import json
import pickle
import sys
from datetime import UTC, datetime, timedelta

import pytest
from waiting import TIMEOUT, fails, on_event_loop, texts, until

from quorate import AsyncClient, Client, Published, QuorateError, Retention, v1
from quorate.testing import DevCluster


def test_every_field_of_a_message_is_stored(client: Client) -> None:
    client.topics.create("books", partitions=3)
    later = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    attributes = {"z": "1", "ä": "2", "a": "x" * 200}
    with client.publisher("books") as publisher:
        full = publisher.send(b"\0\xff", attributes=attributes, ordering_key="größe", priority=3, delay=later)
        expiring = publisher.send("", expire=later, partition=2)

    def stored(message_id: str) -> v1.Message:
        return client.call(v1.GetMessageRequest(message_id=message_id), v1.GetMessageResponse).message.message

    first = stored(full.result(TIMEOUT).message_id)
    assert (first.data, first.ordering_key, first.priority) == (b"\0\xff", "größe", 3)
    assert dict(first.attributes) == attributes
    assert first.deliver_at.ToDatetime(UTC) == later
    assert stored(expiring.result(TIMEOUT).message_id).expire_at.ToDatetime(UTC) == later
    request = v1.PublishRequest(topic="books", messages=[v1.Message(ordering_key="größe")])
    assert client.call(request, v1.PublishResponse).results[0].published.partition == full.result().partition


@on_event_loop
async def test_order_is_kept_with_a_full_buffer_and_with_deduplication_ids(client: Client) -> None:
    client.topics.create("books")
    async with AsyncClient() as aio, aio.publisher("books", buffer_bytes=1_000, batch_messages=7) as publisher:
        sends = [publisher.publish(str(n), deduplication_id=str(n) if n % 20 < 3 else None) for n in range(100)]
        assert [published.offset for published in await asyncio.gather(*sends)] == list(range(100))
        again = await publisher.publish("other", deduplication_id="21")
    assert (again.offset, again.duplicate) == (21, True)
    assert texts(client, "books") == [str(n) for n in range(100)]


def test_the_future_of_a_send_works_as_any_other(client: Client, jobs: None, quorate_cluster: DevCluster) -> None:
    client.topics.update("jobs", retention=Retention(age=3_600))
    called: list[concurrent.futures.Future[Published]] = []
    publisher = client.publisher("jobs")
    assert publisher.send("first").result(TIMEOUT).offset == 0

    quorate_cluster.cli("dev", "pause", "all")
    try:
        stored, refused, unused = publisher.send("a"), publisher.send("b", delay=7_200), publisher.send("c")
        stored.add_done_callback(called.append)
        assert (stored.done(), stored.cancel(), called) == (False, False, [])
        with pytest.raises(TimeoutError):
            stored.result(0.01)
    finally:
        quorate_cluster.cli("dev", "resume", "all")
    assert concurrent.futures.wait([stored, refused], TIMEOUT).not_done == set()
    assert (stored.result().offset, type(refused.exception())) == (1, QuorateError)
    with fails("INVALID_ARGUMENT"):
        publisher.flush()
    assert (called, unused.done(), unused.result().offset) == ([stored], True, 2)
    publisher.close()
    with fails("CLIENT_CLOSED"):
        publisher.send("late")


def test_a_flush_waits_for_the_callbacks_of_its_messages(client: Client, jobs: None) -> None:
    offsets: list[int] = []
    with client.publisher("jobs") as publisher:
        for number in range(2_000):
            publisher.send(number).add_done_callback(lambda future: offsets.append(future.result().offset))
    assert sorted(offsets) == list(range(2_000))


@on_event_loop
async def test_the_futures_of_an_async_publisher_can_be_gathered_or_cancelled(client: Client, jobs: None) -> None:
    async with AsyncClient() as aio, aio.publisher("jobs") as publisher:
        (await publisher.send("stored all the same")).cancel()
        futures = [await publisher.send(number) for number in range(1_000)]
        assert [published.offset for published in await asyncio.gather(*futures)] == list(range(1, 1_001))
        done, _ = await asyncio.wait([await publisher.send("waited for")], timeout=TIMEOUT)
        assert done.pop().result().offset == 1_001 and (await (await publisher.send("awaited"))).offset == 1_002
        unused = [await publisher.send(number) for number in range(5)]
    assert unused[0].done() and unused[1].result().offset == 1_004 and unused[2].exception() is None
    assert not unused[3].cancel() and "finished" in repr(unused[4])


@on_event_loop
async def test_a_future_completes_after_all_other_tasks_are_cancelled(jobs: None, quorate_cluster: DevCluster) -> None:
    async with AsyncClient() as aio, aio.publisher("jobs") as publisher:
        await publisher.publish("first")
        quorate_cluster.cli("dev", "pause", "all")
        try:
            future = await publisher.send("second")
            assert not future.done()
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
        finally:
            quorate_cluster.cli("dev", "resume", "all")
        assert (await future).offset == 1


def test_futures_complete_after_a_callback_has_exited(client: Client, jobs: None, quorate_cluster: DevCluster) -> None:
    publisher = client.publisher("jobs")
    publisher.publish("first")
    quorate_cluster.cli("dev", "pause", "all")
    try:
        futures = [publisher.send(number) for number in range(3)]
        for future in futures:
            future.add_done_callback(lambda _: sys.exit(1))
    finally:
        quorate_cluster.cli("dev", "resume", "all")
    assert [future.result(TIMEOUT).offset for future in futures] == [1, 2, 3]


def test_a_received_message_survives_pickling(client: Client, jobs: None) -> None:
    client.publish("jobs", "a", attributes={"b": "c"})
    message = next(client.reader("jobs"))
    assert vars(pickle.loads(pickle.dumps(message))) == vars(message)
    assert abs(message.publish_time - datetime.now(UTC)) < timedelta(seconds=TIMEOUT)


def test_limits_of_the_topic_are_checked_per_message(client: Client) -> None:
    with fails("TOPIC_NOT_FOUND"):
        client.publish("books", "x")
    client.topics.create("books", max_message_bytes=10)
    with fails("MESSAGE_TOO_LARGE"):
        client.publish("books", "x" * 11)
    with fails("PARTITION_NOT_FOUND"):
        client.publish("books", "x", partition=1)
    client.topics.update("books", max_message_bytes=6 << 20)
    client.publish("books", "x" * (5 << 20))
    assert [len(text) for text in texts(client, "books")] == [5 << 20]


def test_a_publisher_follows_a_recreated_topic(client: Client) -> None:
    for text in ("first", "second"):
        client.topics.create("books")
        client.publish("books", text)
        assert texts(client, "books") == [text]
        client.topics.delete("books")


def test_messages_without_a_key_reach_all_partitions(client: Client) -> None:
    client.topics.create("books", partitions=3)
    # A new partition gets none until it has a leader.
    until(lambda: {client.publish("books", "x").partition for _ in range(3)} == {0, 1, 2})


def test_closing_the_client_flushes_its_publishers(client: Client) -> None:
    client.topics.create("books")
    with Client() as other:
        other.publisher("books").send("queued")
    assert texts(client, "books") == ["queued"]


def test_a_reader_starts_at_a_position_and_resumes(client: Client) -> None:
    client.topics.create("books")
    for number in range(4):
        client.publish("books", number, attributes={"odd": str(number % 2)})
    with client.reader("books", start=1) as reader:
        assert next(reader).json() == 1
    assert [it.json() for it in client.reader("books", positions=reader.positions, stop_at_end=True)] == [2, 3]
    assert [it.json() for it in client.reader("books", filter='attributes.odd == "1"', stop_at_end=True)] == [1, 3]
    assert list(client.reader("books", start=datetime.now(UTC) + timedelta(days=1), stop_at_end=True)) == []
    with fails("OFFSET_OUT_OF_RANGE"):
        next(client.reader("books", start=99))
    with fails("PARTITION_NOT_FOUND"):
        next(client.reader("books", partitions=[1]))


def test_a_reader_of_new_messages_follows_added_partitions(client: Client) -> None:
    client.topics.create("books")
    client.publish("books", "old")
    with client.reader("books", start="latest") as reader:
        client.publish("books", "new")
        assert next(reader).text == "new"
        client.topics.update("books", partitions=2)
        client.publish("books", "added", partition=1)
        assert next(reader).text == "added"
        client.topics.delete("books")
        with fails("TOPIC_NOT_FOUND"):
            next(reader)


def test_only_force_adds_partitions_within_the_deduplication_window(client: Client) -> None:
    client.topics.create("books")
    client.publish("books", "once", deduplication_id="1")
    with fails("WOULD_MOVE_KEYS"):
        client.topics.update("books", partitions=2)
    assert client.topics.update("books", partitions=2, force=True).partitions == 2


def test_a_resumed_reader_of_new_messages_misses_no_added_partition(client: Client) -> None:
    client.topics.create("books")
    client.publish("books", "old")
    with client.reader("books", start="latest") as reader:
        stored = json.dumps(reader.positions)
    client.topics.update("books", partitions=2)
    for partition in range(2):
        client.publish("books", partition, partition=partition)
    resumed = client.reader("books", start="latest", positions=json.loads(stored), stop_at_end=True)
    assert sorted(message.text for message in resumed) == ["0", "1"]


@pytest.mark.parametrize("resumed", [["a"], []])
@on_event_loop
async def test_a_failed_key_is_paused_on_request(client: Client, resumed: list[str]) -> None:
    client.topics.create("books", retention=Retention(age=3_600))
    async with AsyncClient() as aio:
        publisher = aio.publisher("books", pause_keys_on_failure=True)
        await publisher.send("a1", ordering_key="a", delay=7_200)
        receipts = [await publisher.send(text, ordering_key=text[0]) for text in ("a2", "b1")]
        with fails("INVALID_ARGUMENT"):
            await publisher.flush()
        for refused in (receipts[0], publisher.publish("a3", ordering_key="a")):
            with fails("KEY_PAUSED"):
                await refused
        publisher.resume_keys(*resumed)
        await publisher.publish("a4", ordering_key="a")
    assert texts(client, "books") == ["b1", "a4"]


@pytest.mark.parametrize("batch_messages", [1, 7, 1_000])
@pytest.mark.parametrize("has_ids", [False, True])
@pytest.mark.parametrize("pauses", [False, True])
@on_event_loop
async def test_a_delay_beyond_the_retention_fails_alone(
    client: Client, batch_messages: int, has_ids: bool, pauses: bool
) -> None:
    client.topics.create("books", retention=Retention(age=3_600))
    too_late = (8, 9, 27)
    delays = dict.fromkeys(too_late, 7_200) | {5: 3_540, 10: 3_540}
    async with AsyncClient() as aio:
        publisher = aio.publisher("books", batch_messages=batch_messages, pause_keys_on_failure=pauses)
        receipts = [
            await publisher.send(
                str(n), ordering_key=f"k{n % 4}", delay=delays.get(n), deduplication_id=str(n) if has_ids else None
            )
            for n in range(28)
        ]
        with fails("INVALID_ARGUMENT"):
            await publisher.flush()
        stored: list[str] = []
        for n, receipt in enumerate(receipts):
            error = receipt.exception()
            # Without the option, only the messages that were buffered at the failure fail with it.
            if n in too_late or ((pauses or error) and n > 9 and n % 4 < 2):
                assert isinstance(error, QuorateError) and not error.maybe_executed
                assert error.reason == ("INVALID_ARGUMENT" if n in too_late else "KEY_PAUSED")
            else:
                assert receipt.result().offset == len(stored)
                stored.append(str(n))
        await publisher.publish("next")
    assert texts(client, "books") == [*stored, "next"]
