"""A handler without a timeout that hangs in an ordered subscription."""

import asyncio
import functools
import threading
from typing import Any

import pytest
from test_long_jobs import eventually, outcome, working
from waiting import TIMEOUT, on_event_loop, running, status, texts, until

from quorate import AsyncClient, AsyncDelivery, Client, DeadLetter, Delivery

ACK_DEADLINE = 2


def create_queue(client: Client, attempts: int | None, retry: float = 0) -> None:
    """Creates the ordered subscription `workers`, with the messages "first" and "next" of one key."""
    client.topics.create("jobs")
    client.topics.create("failed")
    policy: Any = {"dead_letter": DeadLetter("failed", attempts)} if attempts else {}
    client.subscriptions.create("workers", "jobs", ordered=True, ack_deadline=ACK_DEADLINE, retry=retry, **policy)
    for text in ("first", "next"):
        client.publish("jobs", text, ordering_key="ann")


class HangsOnce:
    """A handler whose first call hangs. After its cancellation, that call waits for `may_end`, and returns normally."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.may_end = asyncio.Event()
        self.may_end.set()

    async def handle(self, job: AsyncDelivery) -> None:
        self.events.append(job.text)
        if len(self.events) > 1:
            return
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.events.append(f"cancelled in attempt {job._lease.wire.delivery_attempt}")
            await self.may_end.wait()
            self.events.append("ended")


@pytest.mark.parametrize("attempts", [1, 3])
@on_event_loop
async def test_a_hung_coroutine_is_cancelled_after_the_last_attempt(client: Client, attempts: int) -> None:
    create_queue(client, attempts)
    handler = HangsOnce()
    async with working(handler.handle):
        assert await asyncio.to_thread(outcome, client) == (1, 1)
    assert handler.events == ["first", f"cancelled in attempt {attempts}", "ended", "next"]
    assert texts(client, "failed") == ["first"]


@on_event_loop
async def test_without_a_limit_a_hung_coroutine_is_cancelled_after_one_further_attempt(client: Client) -> None:
    create_queue(client, None)
    handler = HangsOnce()
    async with working(handler.handle):
        assert await asyncio.to_thread(outcome, client) == (2, 0)
    assert handler.events == ["first", "cancelled in attempt 2", "ended", "first", "next"]


@on_event_loop
async def test_a_key_goes_on_only_once_its_cancelled_call_has_ended(client: Client) -> None:
    create_queue(client, 1)
    handler = HangsOnce()
    handler.may_end.clear()
    async with working(handler.handle):
        await asyncio.to_thread(overtake_next, client)
        assert handler.events == ["first", "cancelled in attempt 1", "other"]
        handler.may_end.set()
        assert await asyncio.to_thread(outcome, client) == (2, 1)
    assert handler.events[3:] == ["ended", "next"]


def overtake_next(client: Client) -> None:
    """Waits until the worker has received "next", and has then handled a message of another key."""
    until(lambda: status(client, "workers", "dead_lettered_total") and status(client, "workers", "in_flight_messages"))
    client.publish("jobs", "other", ordering_key="bob")
    until(lambda: status(client, "workers", "acknowledged_total"))


@on_event_loop
async def test_a_hung_coroutine_is_cancelled_when_its_message_has_ended_elsewhere(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    create_queue(client, 3, retry=3_600)
    first = next(client.reader("jobs")).message_id
    handler = HangsOnce()
    async with working(handler.handle):
        await eventually(lambda: "hangs in message" in caplog.text)
        assert handler.events == ["first"]
        await eventually(lambda: client.messages.cancel("workers", first))
        await eventually(lambda: "next" in handler.events)
    assert handler.events == ["first", "cancelled in attempt 1", "ended", "next"]


@on_event_loop
async def test_a_hung_coroutine_is_cancelled_when_a_seek_brings_its_message_back(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    create_queue(client, 3, retry=3_600)
    handler = HangsOnce()
    async with working(handler.handle):
        await eventually(lambda: "hangs in message" in caplog.text)
        await asyncio.to_thread(client.subscriptions.seek, "workers", "earliest")
        await eventually(lambda: "next" in handler.events)
    assert handler.events == ["first", "cancelled in attempt 1", "ended", "first", "next"]


def test_a_hung_thread_keeps_its_key_after_the_last_attempt(client: Client) -> None:
    create_queue(client, 1)
    finished = []
    may_end = threading.Event()

    def handle(job: Delivery) -> None:
        if job.text == "first":
            may_end.wait(TIMEOUT)
        finished.append(job.text)

    with running(client.subscriber("workers", extend_for=0), handle, concurrency=4):
        overtake_next(client)
        may_end.set()
        assert outcome(client) == (2, 1)
    assert finished == ["other", "first", "next"]


@on_event_loop
async def test_a_hung_task_of_a_bus_frees_its_key(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    events = asyncio.Queue[str]()

    async def handle(data: str) -> None:
        try:
            if data == "first":
                await asyncio.Event().wait()
        finally:
            events.put_nowait(data)

    async with AsyncClient() as aio:
        # A bus has no options for these two times, whose defaults would take over an hour.
        monkeypatch.setattr(aio, "subscriber", functools.partial(aio.subscriber, extend_for=0))
        bus = aio.bus("shop", "mailer", ordered_tasks=["mail"])
        for data in ("first", "next"):
            await bus.submit_task("mail", data, key="ann")
        for subscription in client.subscriptions.list("shop.tasks"):
            client.subscriptions.update(subscription.name, ack_deadline=ACK_DEADLINE)

        bus.register_task_handler("mail", handle, attempts=1)
        async with bus:
            assert [await events.get(), await events.get()] == ["first", "next"]
