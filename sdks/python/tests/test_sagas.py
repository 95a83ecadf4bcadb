"""Sagas: the guide's program, timeouts, operators, and a graceful stop."""

import asyncio
import re
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from waiting import TIMEOUT, fails, on_event_loop, until

from quorate import AsyncClient, Client, SagaCall, SagaFailure, Step, v1
from quorate._cluster import Cluster

GUIDE = (Path(__file__).parents[3] / "docs/guides/sagas.md").read_text()


@dataclass
class Order:
    cents: int


def test_the_order_saga_of_the_guide_has_at_most_35_lines(client: Client) -> None:
    [(code, output)] = re.findall(r"```python\n(.*?)```\n```text\n(.*?)```", GUIDE, re.DOTALL)
    assert len(code.splitlines()) <= 35
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (done.returncode, [line.strip() for line in done.stdout.splitlines()]) == (0, output.splitlines()), (
        done.stderr
    )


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


def test_a_slow_claim_and_a_hung_thread_are_logged(
    client: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    original, finish = Cluster.call, threading.Event()

    async def call(self: Cluster, *arguments: Any, **options: Any) -> Any:
        response = await original(self, *arguments, **options)
        if isinstance(response, v1.TakeSagaStepResponse) and response.HasField("attempt") and not caplog.text:
            response.attempt.lease.FromSeconds(0)
        return response

    monkeypatch.setattr(Cluster, "call", call)
    bus = client.bus("shop", "orders")
    bus.register_action_handler("ship", lambda _: finish.wait(TIMEOUT), concurrency=1)
    with bus:
        bus.start_saga(bus.create_saga("order", [Step("ship", timeout=0.1)]), "o")
        until(lambda: "hangs beyond the step's timeout" in caplog.text)
        finish.set()
    assert "o/0/do:ship is returned unhandled" in caplog.text


def test_slow_claims_pause_the_worker_and_cost_no_attempt(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    original, claims = Cluster.call, list[float]()

    async def call(self: Cluster, *arguments: Any, **options: Any) -> Any:
        response = await original(self, *arguments, **options)
        if isinstance(response, v1.TakeSagaStepResponse) and response.HasField("attempt"):
            claims.append(time.monotonic())
            if len(claims) <= 3:
                response.attempt.lease.FromSeconds(0)
        return response

    monkeypatch.setattr(Cluster, "call", call)
    bus = client.bus("shop", "orders")
    bus.register_action_handler("ship", lambda _: None)
    with bus:
        assert bus.execute_saga(bus.create_saga("order", [Step("ship", attempts=1)]), "o").status == "completed"
    # A poll that is under way may bring the step back once.
    assert claims[3] - claims[0] >= 2
