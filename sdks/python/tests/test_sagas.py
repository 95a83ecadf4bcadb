"""Sagas: the example program, timeouts, operators, and a graceful stop."""

import asyncio
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import uuid4

import pytest
from waiting import TIMEOUT, fails, on_event_loop, until

from quorate import AsyncClient, Client, SagaCall, SagaFailure, Step, v1
from quorate._message import duration

EXAMPLE = Path(__file__).parents[3] / "docs/examples/order_saga.py"
EXAMPLE_OUTPUT = [
    "charged, with the idempotency key order-1/1/do:charge",
    "shipped from shelf 3",
    "order-1 completed",
    "refunded, if anything was charged",
    "released piano",
    "order-2 compensated PermanentError: the card was declined",
]


@dataclass
class Order:
    cents: int


def test_the_order_saga_has_at_most_35_lines(client: Client) -> None:
    assert len(EXAMPLE.read_text().splitlines()) <= 35

    done = subprocess.run([sys.executable, EXAMPLE], capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, done.stderr
    assert [line.strip() for line in done.stdout.splitlines()] == EXAMPLE_OUTPUT


@on_event_loop
async def test_a_timeout_and_results_that_cannot_be_stored_are_failed_attempts(client: Client) -> None:
    async def charge(order: Order, call: SagaCall) -> object:
        if call.attempt == 1:
            await asyncio.Event().wait()
        return {2: float("nan"), 3: "x" * (8 << 20)}.get(call.attempt, order)

    async with AsyncClient() as own, own.bus("shop", "orders") as bus:
        bus.register_action_handler("charge", charge, retry=0)
        await bus.start()
        saga = bus.create_saga("order", [Step("charge", attempts=4, timeout=1)])
        ended = await bus.execute_saga(saga, "o/1", Order(2**63 + 1))
        assert (ended.status, ended.result("charge", Order)) == ("completed", Order(2**63 + 1))
        history, _ = await own.streams("shop.sagas").read("o/1")
        errors = dict.fromkeys(state.json()["last_error"][:26] for state in history)
        assert list(errors) == [
            "",
            "TimeoutError: not done wit",
            "ValueError: Out of range f",
            "the result can't be stored",
        ]
        assert await bus.execute_saga(saga, "o/1", Order(0)) == ended


def test_each_failed_attempt_is_logged_once(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    async def charge(_: object, call: SagaCall) -> None:
        if call.attempt == 1:
            raise OSError("bank down")
        await asyncio.Event().wait()

    bus = client.bus("shop", "orders")
    bus.register_action_handler("charge", charge, retry=0)
    with bus:
        bus.execute_saga(bus.create_saga("order", [Step("charge", attempts=2, timeout=1)]), "o", timeout=TIMEOUT)
    raised, late = (record for record in caplog.records if "fail" in record.message or "outlasted" in record.message)
    assert raised.exc_text and "OSError: bank down" in raised.exc_text
    assert "outlasted its timeout" in late.message


def test_an_operator_retries_and_skips_a_stuck_compensation(client: Client) -> None:
    def fail(_: object) -> None:
        raise OSError("bank down")

    bus = client.bus("shop", "orders")
    bus.register_action_handler("charge", fail)
    bus.register_compensate_handler("refund", fail)
    with pytest.raises(ValueError, match="already"):
        bus.register_action_handler("charge", fail)
    with pytest.raises(TypeError):
        bus.register_action_handler("ship", lambda a, b, c: None)
    with pytest.raises(ValueError, match="timeout of 'a'"):
        bus.create_saga("order", [Step("a", timeout=0)])
    saga = bus.create_saga("order", [Step("charge", undo="refund", attempts=1)])
    with bus:
        with pytest.raises(TimeoutError):
            bus.execute_saga(saga, "o", timeout=1)
        until(lambda: bus.list_sagas(stuck=True, since=600))
        stuck = bus.get_saga("o")
        assert (stuck.next, stuck.failure) == ("undo:refund", SagaFailure("charge", "OSError: bank down"))
        assert bus.retry_saga(stuck, "the bank is back").stuck
        assert bus.skip_saga_step(stuck, "refunded by hand").status == "compensated"
        with fails("SAGA_CONFLICT"):
            bus.retry_saga(stuck, "again")
        with fails("SAGA_NOT_FOUND"):
            bus.get_saga("other")
        late = bus.execute_saga(bus.create_saga("order", [Step("nobody")], deadline=0.1), "late")
        assert late.failure == SagaFailure("nobody", "the saga's deadline has passed")


def test_waiting_sagas_lose_no_time_and_a_stop_costs_no_attempt(client: Client) -> None:
    began = threading.Semaphore(0)

    def work(_: object) -> None:
        began.release()
        time.sleep(0.3)

    starter = client.bus("shop", "till")
    # One at a time, the sagas take longer than a step's timeout.
    saga, ids = starter.create_saga("order", [Step("work", attempts=1, timeout=2)]), [f"o{it}" for it in range(10)]
    for id in ids:
        starter.start_saga(saga, id)
    for calls in (2, 8):
        bus = client.bus("shop", "worker", concurrency=1)
        bus.register_action_handler("work", work)
        with bus:
            assert all(began.acquire(timeout=TIMEOUT) for _ in range(calls))
    assert [starter.get_saga(id).status for id in ids] == ["completed"] * len(ids)


def test_a_thread_that_outlasts_its_step_is_logged_and_no_attempt_overlaps_with_it(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    attempts = []

    def ship(_: object, call: SagaCall) -> str:
        attempts.append(call.attempt)
        until(lambda: "hangs beyond the step's timeout" in caplog.text)
        return f"{call.remaining():g} s left"

    bus = client.bus("shop", "orders")
    bus.register_action_handler("ship", ship)
    with bus:
        ended = bus.execute_saga(bus.create_saga("order", [Step("ship", timeout=1)]), "o", timeout=TIMEOUT)
    assert (ended.result("ship"), attempts) == ("0 s left", [1])


def start_order(client: Client, id: str) -> None:
    bus = client.bus("shop", "till")
    bus.start_saga(bus.create_saga("order", [Step("ship")]), id)


def poll_tokens(client: Client, *, max_tokens: int = 0, wait: float = 30) -> list[str]:
    request = v1.PollSagaStepsRequest(bus="shop", step="do:ship", max_tokens=max_tokens, wait=duration(wait))
    return list(client.call(request, v1.PollSagaStepsResponse).tokens)


def take_attempt(client: Client, token: str) -> v1.SagaAttempt:
    return client.call(v1.TakeSagaStepRequest(bus="shop", token=token), v1.TakeSagaStepResponse).attempt


def test_an_attempt_has_the_name_and_the_trace_context_of_its_saga(client: Client) -> None:
    parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    request = v1.StartSagaRequest(
        bus="shop", id="o", name="gift", steps=[v1.SagaStep(action="ship")], traceparent=parent, tracestate="a=1,b=2"
    )
    client.call(request, v1.StartSagaResponse)
    [token] = poll_tokens(client)
    attempt = take_attempt(client, token)
    assert (attempt.saga_name, attempt.traceparent, attempt.tracestate) == ("gift", parent, "a=1,b=2")
    assert client.call(v1.GetSagaRequest(bus="shop", id="o"), v1.GetSagaResponse).saga.name == "gift"


def test_a_poll_returns_as_many_tokens_as_it_asks_for(client: Client) -> None:
    def fills_a_poll() -> bool:
        """A poll returns once it has any token, so it may get fewer than the sagas that wait."""
        for _ in range(5):
            start_order(client, uuid4().hex)
        assert len(poll_tokens(client)) == 1
        tokens = poll_tokens(client, max_tokens=3)
        assert len(tokens) <= 3
        return len(tokens) == 3

    until(fills_a_poll)


def test_a_poll_waits_for_a_step_and_a_get_for_the_end_of_the_saga(client: Client) -> None:
    def get(wait: float) -> v1.SagaStatus.ValueType:
        request = v1.GetSagaRequest(bus="shop", id="first", wait=duration(wait))
        return client.call(request, v1.GetSagaResponse).saga.status

    start_order(client, "first")
    [token] = poll_tokens(client)
    take_attempt(client, token)
    with ThreadPoolExecutor(2) as threads:
        polled, ended = threads.submit(poll_tokens, client), threads.submit(get, 30)
        # Short waits run out, while the long ones continue.
        began = time.monotonic()
        assert poll_tokens(client, wait=0.2) == []
        assert get(0.2) == v1.SagaStatus.SAGA_STATUS_RUNNING
        assert time.monotonic() - began > 0.35
        assert not polled.done() and not ended.done()

        client.call(v1.ReportSagaStepRequest(bus="shop", token=token, result="1"), v1.ReportSagaStepResponse)
        assert ended.result() == v1.SagaStatus.SAGA_STATUS_COMPLETED
        start_order(client, "second")
        assert [take_attempt(client, it).saga_id for it in polled.result()] == ["second"]


def test_a_list_has_only_the_sagas_that_have_changed_since_a_time(client: Client) -> None:
    def changed_since(since: datetime) -> list[str]:
        request = v1.ListSagasRequest(bus="shop")
        request.changed_since.FromDatetime(since)
        return sorted(it.id for it in client.call(request, v1.ListSagasResponse).sagas)

    start_order(client, "changed")
    [token] = poll_tokens(client)
    start_order(client, "unchanged")
    # The node's times are whole milliseconds.
    since = datetime.now(UTC) + timedelta(milliseconds=2)
    until(lambda: datetime.now(UTC) > since + timedelta(milliseconds=2))
    assert changed_since(since) == []

    take_attempt(client, token)
    start_order(client, "new")
    assert changed_since(since) == ["changed", "new"]
