"""Handlers that outlast `extend_for`."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from queue import Queue
from typing import Any

import pytest
from waiting import TIMEOUT, on_event_loop, publish, running, status, texts, until

from quorate import AsyncClient, AsyncDelivery, Client, DeadLetter, Delivery, Settled

ACK_DEADLINE = 2


@pytest.fixture(autouse=True)
def workers(client: Client) -> None:
    """The subscriptions `workers` and `ordered` of the topic `jobs`, with two attempts."""
    client.topics.create("jobs")
    client.topics.create("failed")
    settings: Any = {"ack_deadline": ACK_DEADLINE, "retry": 0, "dead_letter": DeadLetter("failed", 2)}
    client.subscriptions.create("workers", "jobs", ordered=False, **settings)
    client.subscriptions.create("ordered", "jobs", **settings)


@asynccontextmanager
async def working(
    handler: Callable[[AsyncDelivery], object], subscription: str = "workers", **options: Any
) -> AsyncIterator[None]:
    """Runs a worker with one slot in the background."""
    async with AsyncClient() as aio:
        subscriber = aio.subscriber(subscription, **{"extend_for": 0, "shutdown_timeout": 0.1, **options})
        run = asyncio.create_task(subscriber.run(handler, concurrency=1))
        try:
            yield
        finally:
            subscriber.stop()
            await run


async def eventually(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(until, condition)


def has_redelivery(caplog: pytest.LogCaptureFixture) -> bool:
    """Returns true once the handler's result would settle the second attempt. Only then does the SDK log the loss."""
    return "has lost its lease" in caplog.text


def outcome(client: Client, subscription: str = "workers") -> tuple[int, int]:
    """Waits for an empty backlog, and returns the numbers of acknowledged messages and of dead letters."""
    until(lambda: status(client, subscription, "backlog_messages") == 0)
    return status(client, subscription, "acknowledged_total"), status(client, subscription, "dead_lettered_total")


@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize("subscription", ["workers", "ordered"])
@on_event_loop
async def test_a_long_job_runs_once_and_is_acknowledged(
    client: Client, subscription: str, in_thread: bool, caplog: pytest.LogCaptureFixture
) -> None:
    client.publish("jobs", "long", ordering_key="ann")
    # The job outlasts its lease by more than an ack deadline.
    seconds, attempts = 3 + 2 * ACK_DEADLINE + 0.5, []

    def block(job: AsyncDelivery) -> None:
        attempts.append(job.attempt)
        time.sleep(seconds)

    async def wait(job: AsyncDelivery) -> None:
        attempts.append(job.attempt)
        await asyncio.sleep(seconds)

    async with working(block if in_thread else wait, subscription, extend_for=3):
        assert await asyncio.to_thread(outcome, client, subscription) == (1, 0)
    assert attempts == [1] and "has outlasted extend_for" in caplog.text


@pytest.mark.parametrize("retry", [0, 3_600])
@on_event_loop
async def test_a_late_ack_counts_with_or_without_a_redelivery(
    client: Client, retry: int, caplog: pytest.LogCaptureFixture
) -> None:
    client.subscriptions.update("workers", retry=retry)
    publish(client, 1)
    outcomes = asyncio.Queue[Settled]()

    async def handle(job: AsyncDelivery) -> None:
        await eventually(lambda: "has outlasted extend_for" in caplog.text if retry else has_redelivery(caplog))
        outcomes.put_nowait(await job.ack())

    async with working(handle):
        assert await outcomes.get() == Settled.DONE
    assert outcome(client) == (1, 0)


@on_event_loop
async def test_a_hung_coroutine_frees_its_slot_and_credit_and_ends_with_the_worker(client: Client) -> None:
    client.subscriptions.update("workers", retry=3_600)
    publish(client, 3)
    unfinished: list[str] = []

    async def handle(job: AsyncDelivery) -> None:
        unfinished.append(job.text)
        try:
            await asyncio.Event().wait()
        finally:
            unfinished.remove(job.text)

    async with working(handle, outstanding_messages=1):
        await eventually(lambda: unfinished == ["0", "1", "2"])
    assert unfinished == []


@pytest.mark.parametrize("hangs", [True, False])
@on_event_loop
async def test_a_coroutine_that_hangs_or_fails_late_leaves_its_message_the_next_attempt(
    client: Client, hangs: bool, caplog: pytest.LogCaptureFixture
) -> None:
    publish(client, 1)
    attempts = []

    async def handle(job: AsyncDelivery) -> None:
        attempts.append(job.attempt)
        if job.attempt == 1:
            await (asyncio.Event().wait() if hangs else eventually(lambda: has_redelivery(caplog)))
            raise ConnectionError

    async with working(handle):
        assert await asyncio.to_thread(outcome, client) == (1, 0)
    assert attempts == [1, 2]


@pytest.mark.parametrize(
    ("subscription", "in_thread", "calls"), [("workers", False, 2), ("workers", True, 1), ("ordered", False, 1)]
)
@on_event_loop
async def test_a_job_that_never_ends_becomes_a_dead_letter(
    client: Client, subscription: str, in_thread: bool, calls: int
) -> None:
    client.publish("jobs", "hangs", ordering_key="ann")
    attempts, finish = [], threading.Event()

    def block(job: AsyncDelivery) -> None:
        attempts.append(job.attempt)
        finish.wait(TIMEOUT)

    async def wait(job: AsyncDelivery) -> None:
        attempts.append(job.attempt)
        await asyncio.Event().wait()

    async with working(block if in_thread else wait, subscription):
        await eventually(lambda: texts(client, "failed"))
        finish.set()
    assert len(attempts) == calls


def test_a_thread_that_stops_at_a_lost_lease_acknowledges_nothing(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    publish(client, 1)
    attempts = Queue[int]()

    def handle(job: Delivery) -> None:
        if job.attempt == 1:
            until(lambda: has_redelivery(caplog) and job.lease_lost)
        attempts.put(job.attempt)

    with running(client.subscriber("workers", extend_for=0), handle):
        assert [attempts.get(timeout=TIMEOUT) for _ in range(2)] == [1, 2]
