"""A handler without a timeout that hangs in an ordered subscription."""

import asyncio
import threading
from queue import Queue
from typing import Any

import pytest
from test_long_jobs import eventually, outcome, working
from waiting import TIMEOUT, on_event_loop, running, status, texts, until

from quorate import AsyncDelivery, Client, DeadLetter, Delivery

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
        self.attempts: list[int] = []
        self.may_end = asyncio.Event()
        self.may_end.set()

    async def handle(self, job: AsyncDelivery) -> None:
        self.events.append(job.text)
        self.attempts.append(job.attempt)
        if len(self.events) > 1:
            return
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.events.append("cancelled")
            await self.may_end.wait()
            self.events.append("ended")


@pytest.mark.parametrize("attempts", [1, 3])
@on_event_loop
async def test_a_hung_coroutine_is_cancelled_after_the_last_attempt(client: Client, attempts: int) -> None:
    create_queue(client, attempts)
    handler = HangsOnce()
    async with working(handler.handle):
        assert await asyncio.to_thread(outcome, client) == (1, 1)
    assert handler.events == ["first", "cancelled", "ended", "next"]
    assert texts(client, "failed") == ["first"]


@on_event_loop
async def test_without_a_limit_a_hung_coroutine_is_cancelled_after_one_further_attempt(client: Client) -> None:
    create_queue(client, None)
    handler = HangsOnce()
    async with working(handler.handle):
        assert await asyncio.to_thread(outcome, client) == (2, 0)
    assert handler.events == ["first", "cancelled", "ended", "first", "next"]
    assert handler.attempts[:2] == [1, 2]


@on_event_loop
async def test_a_key_goes_on_only_once_its_cancelled_call_has_ended(client: Client) -> None:
    create_queue(client, 1)
    handler = HangsOnce()
    handler.may_end.clear()
    async with working(handler.handle):
        await asyncio.to_thread(overtake_next, client)
        assert handler.events == ["first", "cancelled", "other"]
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
        await eventually(lambda: "has outlasted extend_for" in caplog.text)
        assert handler.events == ["first"]
        await eventually(lambda: client.messages.cancel("workers", first))
        await eventually(lambda: "next" in handler.events)
    assert handler.events == ["first", "cancelled", "ended", "next"]


@on_event_loop
async def test_a_hung_coroutine_is_cancelled_when_a_seek_brings_its_message_back(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    create_queue(client, 3, retry=3_600)
    handler = HangsOnce()
    async with working(handler.handle):
        await eventually(lambda: "has outlasted extend_for" in caplog.text)
        await asyncio.to_thread(client.subscriptions.seek, "workers", "earliest")
        await eventually(lambda: "next" in handler.events)
    assert handler.events == ["first", "cancelled", "ended", "first", "next"]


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


def test_a_thread_of_a_bus_keeps_its_key_beyond_its_timeout(client: Client) -> None:
    finished = Queue[str]()
    may_end = threading.Event()

    def handle(data: str) -> None:
        if data == "first":
            may_end.wait(TIMEOUT)
        finished.put(data)

    bus = client.bus("shop", "mailer")
    for data in ("first", "next"):
        bus.submit_task("mail", data, key="ann")
    [subscription] = (it.name for it in client.subscriptions.list("shop.tasks"))
    bus.register_task_handler("mail", handle, attempts=1, timeout=2)
    with bus:
        until(lambda: status(client, subscription, "dead_lettered_total"))
        until(lambda: status(client, subscription, "in_flight_messages"))
        bus.submit_task("mail", "other", key="bob")
        assert finished.get(timeout=TIMEOUT) == "other"
        may_end.set()
        assert [finished.get(timeout=TIMEOUT) for _ in range(2)] == ["first", "next"]
