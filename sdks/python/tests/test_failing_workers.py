"""Sagas and requests with broken workers, and with a dependency that is down."""

import asyncio
import os
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise

from waiting import TIMEOUT, fails, on_event_loop, until

from quorate import AsyncBus, AsyncClient, Client, Exponential, QuorateError, Retry, SagaCall, Step, v1

SECONDS_BY_WORKER = {"good-1": 0.01, "good-2": 0.01, "slow": 0.2, "broken": 0}


@asynccontextmanager
async def four_workers() -> AsyncIterator[tuple[AsyncBus, Counter[str]]]:
    """Yields a sender, and the number of calls by worker. Each has the action `charge` and the request `price`."""
    calls = Counter[str]()

    def handler(name: str) -> Callable[[int], object]:
        async def handle(_: int) -> None:
            calls[name] += 1
            if name == "broken":
                raise OSError("this machine can't reach the bank")
            await asyncio.sleep(SECONDS_BY_WORKER[name])

        return handle

    async with AsyncExitStack() as stack:
        workers = [await stack.enter_async_context(AsyncClient(consumer_name=it)) for it in SECONDS_BY_WORKER]
        buses = [it.bus("shop", "payments", concurrency=2) for it in workers]
        for name, bus in zip(SECONDS_BY_WORKER, buses, strict=True):
            bus.register_action_handler("charge", handler(name))
            bus.register_request_handler("price", handler(name))
            await bus.start()
        yield (await stack.enter_async_context(AsyncClient())).bus("shop", "orders"), calls
        # Closing one after another would wait for each one's poll.
        await asyncio.gather(*(bus.close() for bus in buses))


def fail(_: object) -> None:
    raise OSError("bank down")


@on_event_loop
async def test_a_broken_and_a_slow_worker_undo_no_good_saga(client: Client) -> None:
    async with four_workers() as (bus, calls):
        saga = bus.create_saga("order", [Step("charge")])
        ended = await asyncio.gather(*(bus.execute_saga(saga, f"order-{it}", it) for it in range(100)))
        [partition] = client.subscriptions.get("shop.do.charge").partition_status
    assert Counter(it.status for it in ended) == {"completed": 100}
    assert calls["broken"] and calls["slow"]
    assert {it.name for it in partition.consumers} == set(SECONDS_BY_WORKER)


@on_event_loop
async def test_a_broken_and_a_slow_replier_fail_under_5_percent_of_the_requests(client: Client) -> None:
    errors: list[QuorateError] = []

    async def send(bus: AsyncBus) -> None:
        for number in range(50):
            try:
                await bus.send_request("price", number, timeout=30)
            except QuorateError as error:
                errors.append(error)

    async with four_workers() as (bus, calls):
        await asyncio.gather(*(send(bus) for _ in range(8)))
    assert calls.total() == 400 and calls["slow"]
    assert {(it.reason, it.metadata["replier"]) for it in errors} == {("REQUEST_FAILED", "broken")}
    assert len(errors) < 20


def test_only_a_request_that_opts_in_is_retried_at_another_replier(client: Client) -> None:
    calls: list[str] = []

    def fail_once(text: str) -> str:
        calls.append(text)
        if calls.count(text) == 1:
            raise OSError("bank down")
        return text

    for _ in range(2):
        bus = client.bus("shop", "prices")
        bus.register_request_handler("price", fail_once)
        bus.start()
    with fails("REQUEST_FAILED", maybe_executed=True) as raised:
        bus.send_request("price", "once", timeout=30)
    assert raised.value.metadata["replier"] == f"{socket.gethostname()}:{os.getpid()}"
    assert bus.send_request("price", "bus", timeout=30, retry_elsewhere=True) == "bus"
    assert client.request("shop.price", '"client"', timeout=30, retry_elsewhere=True).json() == "client"
    assert calls == ["once", "bus", "bus", "client", "client"]


def test_a_retry_policy_sets_the_pauses_of_an_action_and_a_compensation(client: Client) -> None:
    times: dict[str, list[float]] = {}

    def fail_twice(_: object, call: SagaCall) -> None:
        times.setdefault(call.key, []).append(time.monotonic())
        if call.attempt <= 2:
            raise OSError("bank down")

    bus = client.bus("shop", "orders")
    bus.register_action_handler("charge", fail_twice, retry=[0.8, 0.4])
    bus.register_compensate_handler("refund", fail_twice, retry=0.6)
    bus.register_action_handler("ship", fail)
    saga = bus.create_saga("order", [Step("charge", undo="refund"), Step("ship", attempts=1)])
    with bus:
        assert bus.execute_saga(saga, "o", timeout=TIMEOUT).status == "compensated"
    # By default, each first pause is 0.1 s.
    for key, wanted in (("o/0/do:charge", (0.8, 0.4)), ("o/0/undo:refund", (0.6, 0.6))):
        pauses = [later - earlier for earlier, later in pairwise(times[key])]
        assert all(pause > least - 0.01 for pause, least in zip(pauses, wanted, strict=True)), pauses
    assert not client.subscriptions.get("shop.do.ship").retries_steps


@on_event_loop
async def test_a_start_updates_the_subscription_of_a_step_only_if_it_lacks_the_policy(client: Client) -> None:
    found: list[v1.Subscription] = []
    policies: list[Retry | None] = [Exponential(1, 2), Exponential(1, 2), None, 0]
    async with AsyncClient() as aio:
        # A policy from the subscription's creation has no effect on the step.
        await aio.topics.create("shop.sagas", keyed=True)
        of_step = 'attributes.next == "do:charge"'
        await aio.subscriptions.create("shop.do.charge", "shop.sagas", filter=of_step, retry=policies[0])
        for retry in policies:
            bus = aio.bus("shop", "orders")
            bus.register_action_handler("charge", fail, retry=retry)
            await bus.start()
            found.append(await aio.subscriptions.get("shop.do.charge"))
    policy_kinds = [(it.retries_steps, it.retry_policy.WhichOneof("backoff")) for it in found]
    assert policy_kinds == [(True, "exponential")] * 3 + [(True, "immediate")]
    assert len({it.etag for it in found}) == 2


def test_a_running_handler_restores_its_policy_after_the_topic_was_deleted(client: Client) -> None:
    bus = client.bus("shop", "orders")
    bus.register_action_handler("charge", fail, retry=60)
    with bus:
        assert client.topics.delete_and_list("shop.sagas").subscriptions == ["shop.do.charge"]
        until(lambda: [it.retries_steps for it in client.subscriptions.list()] == [True])


def test_an_invalid_policy_fails_the_start(client: Client) -> None:
    bus = client.bus("shop", "orders")
    bus.register_action_handler("charge", fail, retry=Exponential(2, 1))
    with fails("INVALID_ARGUMENT"):
        bus.start()
