"""Who is charged an attempt, time limits, and batches."""

import asyncio
import threading
import time
from contextlib import ExitStack, suppress
from queue import Queue
from typing import Any

import pytest
from programs import python
from waiting import TIMEOUT, on_event_loop, publish, running, status, texts, until

import quorate
from quorate import AsyncClient, AsyncDelivery, Client, DeadLetter, Delivery, Settled

CRASHING_WORKER = """
import asyncio, os, sys, quorate
async def handle(job):
    if job.json() == 20:
        os.kill(os.getpid(), 9)
    if float(sys.argv[2]):
        await asyncio.sleep(float(sys.argv[2]))
asyncio.run(quorate.AsyncClient().subscriber("workers").run(handle, int(sys.argv[1])))
"""


@pytest.fixture
def two_attempts(client: Client, jobs: None) -> None:
    client.topics.create("failed")
    client.subscriptions.update("workers", dead_letter=DeadLetter("failed", 2))


def is_drained(client: Client) -> bool:
    return status(client, "workers", "backlog_messages") == 0


@pytest.mark.parametrize(("concurrency", "seconds"), [("1", "0"), ("8", "0.02")])
def test_a_job_that_crashes_its_worker_is_the_only_dead_letter(
    client: Client, two_attempts: None, concurrency: str, seconds: str
) -> None:
    publish(client, 40)
    # The first crash may be charged to a neighbour.
    for _ in range(4):
        with python("-c", CRASHING_WORKER, concurrency, seconds) as worker:
            until(lambda: worker.poll() is not None or is_drained(client))
    assert is_drained(client)
    until(lambda: texts(client, "failed"))
    assert texts(client, "failed") == ["20"]


def test_a_last_attempt_waits_for_others_only_until_the_isolation_timeout(client: Client, two_attempts: None) -> None:
    publish(client, 2)
    retried, began = threading.Event(), time.monotonic()

    def handle(job: Delivery) -> None:
        if job.json() == 0:
            retried.wait(TIMEOUT)
        elif job.attempt == 1:
            raise ValueError
        else:
            retried.set()

    with running(client.subscriber("workers"), handle, isolation_timeout=0.5):
        assert retried.wait(TIMEOUT) and time.monotonic() - began >= 0.5


@pytest.mark.parametrize("through_bus", [False, True])
@pytest.mark.parametrize(
    ("options", "together"), [({}, 2), ({"isolation_timeout": 0}, 2), ({"isolation_timeout": 30}, 1)]
)
def test_last_retries_run_alone_only_with_an_explicit_isolation_timeout(
    client: Client, two_attempts: None, through_bus: bool, options: dict[str, Any], together: int
) -> None:
    first_attempts, retries, sizes = threading.Barrier(2, timeout=TIMEOUT), threading.Barrier(2), Queue[int]()

    def handle(attempt: int) -> None:
        if attempt == 1:
            first_attempts.wait()
            raise ConnectionError("the database is away")
        with suppress(threading.BrokenBarrierError):
            retries.wait(10 if together == 2 else 1)
        sizes.put(1 if retries.broken else 2)

    with ExitStack() as stack:
        if through_bus:
            bus = client.bus("shop", "mailer", attempts=2, retry=0)
            bus.register_task_handler("mail", lambda _, call: handle(call.attempt), **options)
            stack.enter_context(bus)
            for number in range(2):
                bus.submit_task("mail", number)
        else:
            publish(client, 2)
            stack.enter_context(running(client.subscriber("workers"), lambda job: handle(job.attempt), **options))
        assert [sizes.get(timeout=TIMEOUT) for _ in range(2)] == [together] * 2


def test_a_workers_own_nack_without_a_text_is_no_sign_of_a_crash(client: Client, two_attempts: None) -> None:
    client.subscriptions.update("workers", dead_letter=DeadLetter("failed", 5))
    publish(client, 2)
    together = threading.Barrier(3, timeout=TIMEOUT)

    def handle(job: Delivery) -> object:
        return job.nack() if job.attempt == 1 else together.wait()

    with running(client.subscriber("workers", shutdown_timeout=1), handle, isolation_timeout=3_600):
        together.wait()


def test_neither_the_prefetch_nor_a_lowered_deadline_shortens_a_lease(client: Client, jobs: None) -> None:
    client.subscriptions.update("workers", ack_deadline=600)
    client.subscriptions.create("prefetching", "jobs", ack_deadline=7, retry=0)
    client.subscriptions.create("clock", "jobs", ack_deadline=6, retry=0)
    with (
        client.subscriber("workers") as lowered,
        client.subscriber("prefetching", extend_for=0) as prefetching,
        client.subscriber("clock", extend_for=0) as clock,
    ):
        client.subscriptions.update("workers", ack_deadline=7)
        publish(client, 1)
        early = next(lowered)
        assert [next(clock).attempt, next(clock).attempt] == [1, 2]
        late = next(prefetching)
        time.sleep(1.3)  # Both first leases end meanwhile.
        assert [(job.attempt, job.ack()) for job in (late, early)] == [(1, Settled.DONE)] * 2


@on_event_loop
async def test_a_coroutine_is_cancelled_at_its_timeout(
    client: Client, jobs: None, caplog: pytest.LogCaptureFixture
) -> None:
    publish(client, 1)
    async with AsyncClient() as aio:
        subscriber = aio.subscriber("workers", shutdown_timeout=3_600)

        async def handle(job: AsyncDelivery) -> None:
            if job.attempt == 1:
                await asyncio.Event().wait()
            subscriber.stop()

        await subscriber.run(handle, concurrency=1, timeout=0.5)
    assert "the handler was cancelled after 500ms" in caplog.text


def test_a_hung_thread_is_reported_and_its_message_never_runs_twice(
    client: Client, two_attempts: None, caplog: pytest.LogCaptureFixture
) -> None:
    client.subscriptions.update("workers", ack_deadline=2)
    client.publish("jobs", "hangs")
    seen, finish = Queue[Delivery](), threading.Event()

    def handle(job: Delivery) -> None:
        seen.put(job)
        if job.text == "hangs":
            finish.wait(TIMEOUT)

    with running(client.subscriber("workers"), handle, concurrency=1, timeout=0.5, spare_slots=1):
        assert next(client.reader("failed")).text == "hangs"
        client.publish("jobs", "good")
        assert seen.get(timeout=TIMEOUT).lease_lost
        assert seen.get(timeout=TIMEOUT).text == "good"
        finish.set()
    assert "a handler is hung" in caplog.text


def test_a_worker_whose_slots_are_all_hung_leaves_its_messages_to_others(client: Client, jobs: None) -> None:
    client.subscriptions.update("workers", retry=3_600)
    publish(client, 3)
    seen, finish = Queue[str](), threading.Event()

    def handle(job: Delivery) -> None:
        seen.put(job.text)
        finish.wait(TIMEOUT)

    with running(client.subscriber("workers", outstanding_messages=3), handle, concurrency=1, timeout=0.5):
        assert seen.get(timeout=TIMEOUT) == "0"
        with client.subscriber("workers") as other:
            assert [(job.attempt, job.ack()) for job in (next(other), next(other))] == [(1, Settled.DONE)] * 2
        finish.set()
        client.publish("jobs", "later")
        assert seen.get(timeout=TIMEOUT) == "later"


def test_a_seek_repeats_a_running_message_after_its_handler(client: Client, jobs: None) -> None:
    publish(client, 1)
    events, finish = Queue[str](), threading.Event()

    def handle(job: Delivery) -> None:
        events.put(job.text)
        if job.text == "0":
            finish.wait(TIMEOUT)

    with running(client.subscriber("workers"), handle):
        assert events.get(timeout=TIMEOUT) == "0"
        client.subscriptions.seek("workers", "earliest")
        client.publish("jobs", "later")
        assert events.get(timeout=TIMEOUT) == "later"
        finish.set()
        assert events.get(timeout=TIMEOUT) == "0"


def test_a_generator_exit_in_a_thread_is_a_failed_attempt(client: Client, two_attempts: None) -> None:
    def handle(job: Delivery) -> None:
        raise GeneratorExit

    publish(client, 1)
    with running(client.subscriber("workers"), handle):
        assert "GeneratorExit" in next(client.reader("failed")).attributes["quorate.last_error"]


def test_a_permanent_error_is_not_retried(client: Client, two_attempts: None) -> None:
    def handle(job: Delivery) -> None:
        raise quorate.PermanentError(f"attempt {job.attempt}")

    publish(client, 1)
    with running(client.subscriber("workers"), handle):
        assert next(client.reader("failed")).attributes["quorate.last_error"] == "PermanentError: attempt 1"


def test_fetch_returns_batches(client: Client, jobs: None) -> None:
    with client.transaction() as transaction:
        for number in range(5):
            transaction.publish("jobs", number)
    with client.subscriber("workers", outstanding_messages=10) as subscriber:
        batches = [subscriber.fetch(3, TIMEOUT), subscriber.fetch(10, TIMEOUT)]
        assert [[job.json() for job in batch] for batch in batches] == [[0, 1, 2], [3, 4]]
        assert subscriber.ack(batches[0] + batches[1]) == [Settled.DONE] * 5
        assert subscriber.fetch(1, 0.01) == []
        with pytest.raises(ValueError, match="n is 11; it must be 1 to 10"):
            subscriber.fetch(11, 1)
    assert is_drained(client)


def test_invalid_limits_are_refused(client: Client) -> None:
    for name in ("timeout", "spare_slots", "isolation_timeout"):
        options: Any = {name: -1}
        with pytest.raises(ValueError, match=f"{name} is -1; it must be"):
            client.subscriber("workers").run(print, **options)


def test_a_handler_chooses_its_retry_and_its_last_failure_is_logged_as_an_error(
    client: Client, two_attempts: None, caplog: pytest.LogCaptureFixture
) -> None:
    client.subscriptions.update("workers", retry=3_600)
    id = client.publish("jobs", 1).message_id

    def handle(job: Delivery) -> None:
        raise quorate.RetryAfter(0.01, f"{job.attempts_left} left")

    with running(client.subscriber("workers"), handle):
        until(lambda: is_drained(client) and "attempt 2" in caplog.text)
    failures = [record for record in caplog.records if "failed" in record.getMessage()]
    assert [
        (record.levelname, record.getMessage(), str(record.exc_info and record.exc_info[1])) for record in failures
    ] == [
        ("WARNING", f"handler of workers failed: message {id}, attempt 1", "1 left"),
        ("ERROR", f"handler of workers failed: message {id}, attempt 2, the last", "0 left"),
    ]
    with pytest.raises(ValueError, match="delay is 86400"):
        quorate.RetryAfter(86_400)


def test_an_iterating_consumer_can_hold_more_messages_than_it_prefetches(client: Client, jobs: None) -> None:
    publish(client, 30)
    with client.subscriber("workers") as subscriber:
        assert subscriber.ack([next(subscriber) for _ in range(30)]) == [Settled.DONE] * 30


def test_a_busy_worker_leaves_the_backlog_to_one_that_starts_later(client: Client, jobs: None) -> None:
    publish(client, 30)
    finish, handled = threading.Event(), Queue[Delivery]()
    with running(client.subscriber("workers"), lambda _: finish.wait(), concurrency=2):
        until(lambda: status(client, "workers", "in_flight_messages") == 8)
        with running(client.subscriber("workers"), handled.put):
            until(lambda: handled.qsize() == 22)
        finish.set()
