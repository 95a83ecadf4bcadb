"""Decorated tasks, their results, and middleware."""

import asyncio
import contextvars
import pickle
import subprocess
import sys
import textwrap
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from queue import Queue
from typing import Any

import pytest
from waiting import TIMEOUT, fails, on_event_loop, texts, until

import quorate
from quorate import AsyncClient, BusCall, Client, Step, TaskError

tenant = contextvars.ContextVar[str]("tenant")


@dataclass
class Order:
    cents: int


@dataclass
class Receipt:
    number: str


def test_any_client_reads_a_result_as_its_type(client: Client) -> None:
    bus = client.bus("shop", "billing")

    @bus.task(attempts=8)
    def charge(order: Order) -> Receipt:
        return Receipt(f"R-{order.cents}")

    assert (charge(Order(1)), charge.name, client.topics.list()) == (Receipt("R-1"), "charge", [])
    task = charge.submit(Order(990))
    with pytest.raises(TimeoutError):
        task.result(timeout=0.05)
    with bus:
        assert task.result(TIMEOUT) == Receipt("R-990")
    assert (task.status().state, charge.handle(task.id).result(timeout=0)) == ("done", Receipt("R-990"))
    with Client() as other:
        assert other.bus("shop", "web").task_result(task.id) == {"number": "R-990"}

    client.store("shop.results").delete(task.id)
    with fails("RESULT_NOT_FOUND"):
        task.result()


def test_a_task_without_a_result_stores_nothing(client: Client) -> None:
    bus = client.bus("shop", "billing")

    @bus.task
    def clean_up() -> None: ...

    undeclared = bus.task(name="undeclared")(lambda cents=3: cents)
    with bus:
        assert clean_up.submit().result(TIMEOUT) is None
        with pytest.raises(TypeError, match="no return annotation"):
            undeclared.submit().result()
    assert texts(client, "shop.tasks") == ["null", "3"]
    assert "shop.results" not in [topic.name for topic in client.topics.list()]


def test_a_task_that_has_ended_without_its_result_gives_the_cause(client: Client) -> None:
    bus = client.bus("shop", "billing")

    @bus.task
    def charge(how: str) -> Any:
        if how == "refuse":
            raise quorate.PermanentError("no money")
        return object() if how == "unwritable" else "x" * (5 << 20)

    cancelled = charge.submit("refuse")
    assert cancelled.cancel()
    cases = [
        (cancelled, "cancelled", ""),
        (charge.submit("refuse", expire=-60), "expired", ""),
        (charge.submit("refuse"), "dead", "no money"),
        (charge.submit("unwritable"), "dead", "can't be written as JSON"),
        (charge.submit("large"), "dead", "can't be stored"),
    ]
    with bus:
        for task, state, cause in cases:
            with pytest.raises(TaskError) as raised:
                task.result(TIMEOUT)
            error = pickle.loads(pickle.dumps(raised.value))
            assert (error.state, cause in error.cause) == (state, True), error
            assert task.status().attempts <= 1


def test_the_first_result_wins_unless_it_is_older_than_its_task(client: Client) -> None:
    bus, results = client.bus("shop", "billing"), client.store("shop.results")
    client.topics.create_store("shop.results")

    @bus.task
    def charge() -> str:
        return "this attempt"

    overtaken = charge.submit()
    results.put(overtaken.id, b'"another attempt"')
    # After a restore, the next task gets an id that an earlier task has had.
    topic_id = client.topics.get("shop.tasks").topic_id
    reused = quorate._core.message_id(topic_id, 0, 1)
    results.put(reused, b'"an earlier task"')
    earlier = results.get(reused)
    assert earlier
    later = earlier.update_time + timedelta(milliseconds=2)
    until(lambda: datetime.now(UTC) > later)
    assert charge.submit().id == reused
    with bus:
        assert [charge.handle(id).result(TIMEOUT) for id in (overtaken.id, reused)] == [
            "another attempt",
            "this attempt",
        ]


def test_a_handler_chooses_its_retry_and_sees_the_attributes(client: Client) -> None:
    bus, calls = client.bus("shop", "billing", retry=3_600), list[BusCall]()

    @bus.task(attempts=3)
    def charge(order: Order, call: BusCall) -> int:
        calls.append(call)
        if call.attempt == 1:
            raise quorate.RetryAfter(0.01)
        return order.cents

    with bus:
        assert charge.submit(Order(5), attributes={"tenant": "eu"}).result(TIMEOUT) == 5
    seen = [(call.name, call.attributes, call.attempts_left) for call in calls]
    assert seen == [("charge", {"tenant": "eu"}, 2), ("charge", {"tenant": "eu"}, 1)]
    with fails("INVALID_ATTRIBUTE"):
        charge.submit(Order(5), attributes={"task": "refund"})


def test_a_deduplication_id_counts_only_within_its_name(client: Client) -> None:
    bus = client.bus("shop", "till")
    for send in (bus.submit_task, bus.publish_event):
        first, other, repeat = (send(name, 1, deduplication_id="17") for name in ("bill", "ship", "bill"))
        assert (first.duplicate, other.duplicate, repeat.duplicate) == (False, False, True)
        assert repeat == first != other


@pytest.mark.parametrize("blocks", [True, False])
def test_middleware_of_either_kind_wraps_every_handler(client: Client, blocks: bool) -> None:
    bus, log = client.bus("shop", "billing", attempts=1), Queue[str]()

    @bus.use
    def outer(call: BusCall, proceed: Callable[[], object]) -> object:
        tenant.set(call.attributes.get("tenant", "none"))
        try:
            return proceed()
        finally:
            log.put(f"{call.kind} {call.name}")

    @bus.use
    async def inner(call: BusCall, proceed: Callable[[], Awaitable[object]]) -> object:
        tenant.set(f"{tenant.get()}!")
        return await proceed()

    def handle(fail: bool) -> str:
        log.put(tenant.get())
        if fail:
            raise OSError("bank down")
        return "paid"

    async def handle_later(fail: bool) -> str:
        await asyncio.sleep(0)
        return handle(fail)

    handler = handle if blocks else handle_later
    bus.register_task_handler("charge", handler, result=True)
    bus.register_event_handler("placed", handler)
    bus.register_request_handler("price", handler)
    bus.register_action_handler("reserve", handler)

    def logged() -> list[str]:
        return [log.get(timeout=TIMEOUT) for _ in range(2)]

    with bus:
        assert bus.task_result(bus.submit_task("charge", False, attributes={"tenant": "eu"})) == "paid"
        assert logged() == ["eu!", "task charge"]
        with pytest.raises(TaskError, match="bank down"):
            bus.task_result(bus.submit_task("charge", True))
        assert logged() == ["none!", "task charge"]
        bus.publish_event("placed", False, attributes={"tenant": "us"})
        assert logged() == ["us!", "event placed"]
        assert bus.send_request("price", False, timeout=30) == "paid"
        assert logged() == ["none!", "request price"]
        assert bus.execute_saga(bus.create_saga("order", [Step("reserve")]), "o", False).result("reserve") == "paid"
        assert logged() == ["none!", "action reserve"]


@on_event_loop
async def test_a_timeout_cancels_a_coroutine_through_blocking_middleware(client: Client) -> None:
    left = threading.Event()

    def session(_: BusCall, proceed: Callable[[], object]) -> object:
        try:
            return proceed()
        finally:
            left.set()

    async with AsyncClient() as aio:
        bus = aio.bus("shop", "billing")
        bus.use(session)

        @bus.task(attempts=1, timeout=0.5)
        async def hang() -> int:
            return await asyncio.Future[int]()

        async with bus:
            with pytest.raises(TaskError, match="cancelled after"):
                await (await hang.submit()).result()
            assert await asyncio.to_thread(left.wait, TIMEOUT)


def test_mistakes_in_a_task_are_refused(client: Client) -> None:
    bus: Any = client.bus("shop", "billing")

    def add(x: int, y: int) -> None: ...
    def takes(lock: Callable[[], int]) -> None: ...
    def returns() -> Callable[[], int]:
        return int

    def generates() -> Any:
        yield

    unreadable = [(takes, "can't be read"), (returns, "can't be read")]
    for wrong, text in [(add, "one argument"), *unreadable, ("a", "name="), (generates, "must not use yield")]:
        with pytest.raises(TypeError, match=text):
            bus.task(wrong)
    with pytest.raises(TypeError, match="takes one argument, but got 0"):
        bus.task(name="one")(lambda order: None).submit()


BILLING = """
    import os
    from dataclasses import dataclass

    import quorate

    client = quorate.Client()
    bus = client.bus("shop", "billing")

    @bus.task
    def charge(order: Order) -> Receipt:
        return Receipt(order.cents, os.getpid())

    @dataclass
    class Order:
        cents: int

    @dataclass
    class Receipt:
        cents: int
        worker: int
"""


def test_a_preforking_web_server_and_a_worker_import_the_same_module(client: Client, tmp_path: Path) -> None:
    (tmp_path / "billing.py").write_text(textwrap.dedent(BILLING))
    web = """
        import os, sys
        from billing import Order, charge

        # Python warns if a process with threads forks.
        children = []
        for cents in range(2):
            if (child := os.fork()) == 0:
                assert repr(charge.submit(Order(cents)).result(120)) == f"Receipt(cents={cents}, worker={sys.argv[1]})"
                sys.exit()
            children.append(child)
        sys.exit(any([os.waitpid(child, 0)[1] for child in children]))
    """
    with subprocess.Popen([sys.executable, "-c", "import billing; billing.bus.run()"], cwd=tmp_path) as worker:
        try:
            command = [sys.executable, "-W", "always", "-c", textwrap.dedent(web), str(worker.pid)]
            ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT, check=False)
            assert (ended.returncode, ended.stderr) == (0, "")
        finally:
            worker.terminate()
    assert worker.returncode == 0
