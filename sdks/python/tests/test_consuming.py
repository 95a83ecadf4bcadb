import asyncio
import contextvars
import subprocess
import sys
import threading
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from waiting import TIMEOUT, attempts, fails, on_event_loop, publish, status, until

from quorate import AsyncClient, AsyncDelivery, Client, DeadLetter, Delivery, Settled, v1
from quorate._message import duration


def test_a_failing_handler_is_retried_and_then_dead_lettered(client: Client, jobs: None) -> None:
    client.topics.create("failed")
    client.subscriptions.update("workers", dead_letter=DeadLetter("failed", 2))
    client.publish("jobs", "poison")
    seen, subscriber = [], client.subscriber("workers")

    def handle(job: Delivery) -> None:
        seen.append((job.attempt, job.last_error))
        if job.attempt == 2:
            subscriber.stop()
        raise ValueError("ü" * 600)

    subscriber.run(handle)
    assert seen == [(1, ""), (2, "ValueError: " + "ü" * 250)]
    assert next(client.reader("failed")).text == "poison"


def test_deliveries_are_settled_by_hand(client: Client, jobs: None) -> None:
    client.publish("jobs", "job")
    with client.subscriber("workers") as deliveries:
        assert next(deliveries).release() == Settled.DONE
        job = next(deliveries)
        assert (job.attempt, job.nack("not yet", delay=0)) == (1, Settled.DONE)
        job = next(deliveries)
        assert (job.attempt, job.last_error, job.ack(), job.nack()) == (2, "not yet", Settled.DONE, Settled.DONE)
    assert status(client, "workers", "backlog_messages") == 0


def test_flow_control_limits_the_messages_in_flight_and_closing_charges_no_prefetched_one(
    client: Client, jobs: None
) -> None:
    publish(client, 10)
    with client.subscriber("workers", outstanding_messages=4) as deliveries:
        assert next(deliveries).json() == 0
        until(lambda: status(client, "workers", "in_flight_messages") >= 4)
        assert status(client, "workers", "in_flight_messages") == 4
    assert attempts(client, 10) == {0: 2} | dict.fromkeys(range(1, 10), 1)


def test_a_killed_worker_is_charged_only_for_its_running_handler(client: Client, jobs: None) -> None:
    publish(client, 5)
    program = "import quorate; quorate.Client().subscriber('workers').run(lambda job: print(flush=True) or input(), 1)"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        try:
            assert worker.stdout and worker.stdout.readline()
            until(lambda: status(client, "workers", "in_flight_messages") == 4)
        finally:
            worker.kill()
            worker.wait()
    assert attempts(client, 5) == {0: 2, 1: 1, 2: 1, 3: 1, 4: 1}


def test_a_lease_is_extended_until_the_limit(client: Client, jobs: None) -> None:
    client.subscriptions.update("workers", ack_deadline=6)
    client.subscriptions.create("unextended", "jobs", ack_deadline=7, retry=0)
    client.publish("jobs", "slow")
    with client.subscriber("workers") as extended, client.subscriber("unextended", extend_for=0) as unextended:
        job = next(extended)
        # The longer lease expires, so the shorter one would have too.
        assert [next(unextended).attempt, next(unextended).attempt] == [1, 2]
        assert job.ack() == Settled.DONE
    assert status(client, "workers", "redelivered_total") == 0


@on_event_loop
async def test_each_key_has_one_handler_and_keeps_its_order_through_failures(client: Client) -> None:
    client.topics.create("jobs", partitions=2)
    client.subscriptions.create("workers", "jobs", ordered=True, retry=0)
    done: dict[str, list[int]] = defaultdict(list)
    running: set[str] = set()
    overlaps, failed = [], set()
    async with AsyncClient() as aio:
        await asyncio.gather(*(aio.publish("jobs", n, ordering_key=key) for n in range(30) for key in "abcd"))
        subscriber = aio.subscriber("workers", outstanding_messages=40)

        async def handle(job: AsyncDelivery) -> None:
            overlaps.append(job.ordering_key in running)
            running.add(job.ordering_key)
            await asyncio.sleep(0.001)
            running.discard(job.ordering_key)
            if job.json() % 7 == 3 and job.message_id not in failed:
                failed.add(job.message_id)
                raise RuntimeError
            done[job.ordering_key].append(job.json())
            if sum(map(len, done.values())) == 120:
                subscriber.stop()

        await subscriber.run(handle, concurrency=3)
    assert done == {key: list(range(30)) for key in "abcd"}
    assert not any(overlaps)
    assert status(client, "workers", "redelivered_total") == len(failed) == 16


@on_event_loop
async def test_cancelling_run_finishes_the_running_handlers_and_starts_no_other(client: Client, jobs: None) -> None:
    publish(client, 6)
    started: asyncio.Queue[int] = asyncio.Queue()
    finish = asyncio.Event()

    async def handle(job: AsyncDelivery) -> None:
        started.put_nowait(job.json())
        await finish.wait()

    async with AsyncClient() as aio:
        run = asyncio.create_task(aio.subscriber("workers").run(handle, concurrency=2))
        assert [await started.get(), await started.get()] == [0, 1]
        run.cancel()
        finish.set()
        await asyncio.wait([run])
    assert run.cancelled() and started.empty()
    assert attempts(client, 4) == dict.fromkeys(range(2, 6), 1)


@on_event_loop
async def test_a_handler_that_outlasts_the_shutdown_timeout_is_cancelled(client: Client, jobs: None) -> None:
    publish(client, 1)
    async with AsyncClient() as aio:
        subscriber = aio.subscriber("workers", shutdown_timeout=0.01)

        async def hang(_: AsyncDelivery) -> None:
            subscriber.stop()
            await asyncio.Event().wait()

        await subscriber.run(hang)
    assert attempts(client, 1) == {0: 2}


@on_event_loop
async def test_each_call_of_a_coroutine_has_its_own_task_and_context(client: Client, jobs: None) -> None:
    publish(client, 20)
    offset, tasks = contextvars.ContextVar("offset", default=-1), {}

    async def handle(job: AsyncDelivery) -> None:
        inherited = offset.get()
        offset.set(job.offset)
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        tasks[asyncio.current_task()] = (inherited, offset.get())
        if len(tasks) == 20:
            subscriber.stop()

    async with asyncio.timeout(TIMEOUT), AsyncClient() as aio:
        subscriber = aio.subscriber("workers")
        await subscriber.run(handle)
    assert sorted(tasks.values()) == [(-1, number) for number in range(20)]


@on_event_loop
async def test_the_task_factory_of_the_loop_makes_the_task_of_a_handler(client: Client, jobs: None) -> None:
    publish(client, 1)
    made, used = [], []

    def factory(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        made.append(asyncio.Task(coroutine, loop=loop, **options))
        return made[-1]

    async def handle(_: AsyncDelivery) -> None:
        used.append(asyncio.current_task())
        subscriber.stop()

    asyncio.get_running_loop().set_task_factory(factory)
    async with AsyncClient() as aio:
        subscriber = aio.subscriber("workers")
        await subscriber.run(handle)
    assert used[0] in made


def test_blocking_handlers_run_concurrently_and_may_use_the_client(client: Client, jobs: None) -> None:
    publish(client, 3)
    subscriber, outcomes = client.subscriber("workers"), []
    together = threading.Barrier(3, subscriber.stop, TIMEOUT)

    def handle(job: Delivery) -> None:
        together.wait()
        outcomes.append((client.topics.get("jobs").name, job.ack()))

    subscriber.run(handle, concurrency=3)
    assert outcomes == [("jobs", Settled.DONE)] * 3


def test_a_blocking_client_runs_coroutines_on_one_loop_with_the_callers_context(client: Client, jobs: None) -> None:
    seen: list[tuple[str, object]] = []
    tenant = contextvars.ContextVar[str]("tenant")
    tenant.set("ann")

    async def handle(job: Delivery) -> None:
        await asyncio.sleep(0)
        seen.append((tenant.get(), asyncio.get_running_loop()))
        subscriber.stop()

    def return_coroutine(job: Delivery) -> object:
        return handle(job)

    for handler in (handle, return_coroutine):
        publish(client, 1)
        subscriber = client.subscriber("workers")
        subscriber.run(handler)
    assert seen == [("ann", seen[0][1])] * 2
    assert status(client, "workers", "acknowledged_total") == 2


def test_a_message_stays_until_its_subscriber_closes_even_without_a_reference(client: Client, jobs: None) -> None:
    publish(client, 3)
    with client.subscriber("workers") as deliveries:
        next(deliveries)
        kept = next(deliveries)
        assert next(deliveries).ack() == Settled.DONE
        assert status(client, "workers", "in_flight_messages") == 2
    assert (kept.lease_lost, kept.ack()) == (True, Settled.LEASE_LOST)
    assert next(client.subscriber("workers")).ack() == Settled.DONE


def test_a_delivery_learns_that_its_extensions_have_ended(client: Client, jobs: None) -> None:
    client.subscriptions.update("workers", ack_deadline=1, retry=3_600)
    publish(client, 1)
    with client.subscriber("workers", extend_for=0.5) as deliveries:
        job = next(deliveries)
        until(lambda: job.lease_lost)


def test_the_end_of_an_event_loop_costs_waiting_messages_no_attempt(client: Client, jobs: None) -> None:
    async def leave_running() -> None:
        started = asyncio.Event()

        async def handle(_: AsyncDelivery) -> None:
            started.set()
            await asyncio.Event().wait()

        run = asyncio.create_task(AsyncClient().subscriber("workers").run(handle, concurrency=1))
        await started.wait()
        assert not run.done()

    publish(client, 20)
    asyncio.run(leave_running())
    assert attempts(client, 20) == {0: 2} | dict.fromkeys(range(1, 20), 1)


def test_a_subscriber_follows_added_partitions_and_ends_with_its_subscription(client: Client, jobs: None) -> None:
    with client.subscriber("workers") as deliveries:
        client.topics.update("jobs", partitions=2)
        client.publish("jobs", "added", partition=1)
        assert next(deliveries).text == "added"
        client.subscriptions.delete("workers")
        with fails("SUBSCRIPTION_NOT_FOUND"):
            next(deliveries)


def test_a_handler_runs_in_the_trace_of_its_message(client: Client, jobs: None) -> None:
    with TracerProvider().get_tracer("test").start_as_current_span("order") as span:
        client.publish("jobs", "traced")
    subscriber, traces = client.subscriber("workers"), []

    def handle(_: Delivery) -> None:
        traces.append(trace.get_current_span().get_span_context().trace_id)
        subscriber.stop()

    subscriber.run(handle)
    assert traces == [span.get_span_context().trace_id]


def test_a_pull_takes_messages_only_from_its_partitions(client: Client) -> None:
    def pull(*partitions: int, wait: int) -> list[int]:
        request = v1.PullRequest(subscription="workers", max_messages=10, partitions=partitions, wait=duration(wait))
        return [it.message.partition for it in client.call(request, v1.PullResponse).deliveries]

    client.topics.create("jobs", partitions=3)
    client.subscriptions.create("workers", "jobs", ack_deadline=600)
    for partition in range(3):
        client.publish("jobs", "a", partition=partition)
    assert [pull(2, wait=30), pull(0, wait=30), pull(0, 2, wait=0), pull(wait=30)] == [[2], [0], [], [1]]


def test_jitter_spreads_the_pauses_of_messages_that_failed_together(client: Client, jobs: None) -> None:
    pause = timedelta(hours=1)

    def deviations(jitter_percent: int) -> list[float]:
        """Fails all messages in a new subscription. Returns how far each pause is from `pause`, in percent."""
        name = f"jitter-{jitter_percent}"
        backoff = v1.RetryPolicy.Exponential(
            minimum=duration(pause), maximum=duration(4 * pause), jitter_percent=jitter_percent
        )
        subscription = v1.Subscription(name=name, topic="jobs", retry_policy=v1.RetryPolicy(exponential=backoff))
        client.call(v1.CreateSubscriptionRequest(subscription=subscription), v1.CreateSubscriptionResponse)
        publish(client, 30)
        with client.subscriber(name) as deliveries:
            for delivery in [next(deliveries) for _ in range(30)]:
                delivery.nack()
        due = datetime.now(UTC) + pause
        times = [it.next_time for _, it in client.messages.list_by_state(name, "retrying") if it.next_time]
        assert len(times) == 30
        return [abs(it - due) / pause * 100 for it in times]

    # The test's own duration may add up to 2 %. The default jitter is 20 %.
    assert max(deviations(0)) < 2
    assert 22 < max(deviations(80)) < 82
