"""What the bus offers to idempotent handlers."""

import asyncio
import threading
from datetime import UTC, datetime
from itertools import islice
from queue import Queue
from typing import Any

import pytest
from waiting import TIMEOUT, fails, on_event_loop

import quorate
from quorate import AsyncClient, Client, Exponential


def test_a_task_is_delivered_after_its_subscription_was_deleted(client: Client) -> None:
    sender, done = client.bus("shop", "till"), Queue[int]()
    for number in range(2):
        sender.submit_task("mail", number)
        worker = client.bus("shop", "mailer", concurrency=1)
        worker.register_task_handler("mail", done.put)
        with worker:
            assert done.get(timeout=TIMEOUT) == number
        client.subscriptions.delete("shop.task.mail")


def test_a_task_has_an_id_a_key_and_an_expiry(client: Client) -> None:
    bus, calls = client.bus("shop", "mailer", retry=0.05), Queue[quorate.BusCall]()
    bus.submit_task("mail", "expired", key="ann", expire=-60)
    first = bus.submit_task("mail", "fails once", key="ann", deduplication_id="1")
    assert bus.submit_task("mail", "again", key="ann", deduplication_id="1") == first
    second = bus.submit_task("mail", "next", key="ann")

    def send(text: str, call: quorate.BusCall) -> None:
        calls.put(call)
        if text == "fails once" and call.attempt == 1:
            raise OSError

    bus.register_task_handler("mail", send)
    with bus:
        for expected in ((first, 1, "ann", ""), (first, 2, "ann", "OSError"), (second, 1, "ann", "")):
            assert calls.get(timeout=TIMEOUT) == quorate.BusCall(*expected)


def test_an_event_is_stored_once_for_its_id_and_key(client: Client) -> None:
    bus = client.bus("shop", "till")
    bus.publish_event("placed", "first", key="ann", deduplication_id="1")
    bus.publish_event("placed", "repeated", key="ann", deduplication_id="1")
    bus.publish_event("placed", "other key", key="bob", deduplication_id="1")
    bus.publish_event("placed", "plain")

    stored = [(event.ordering_key, event.json()) for event in islice(client.reader("shop.events"), 3)]
    assert stored == [("ann", "first"), ("bob", "other key"), ("", "plain")]


def test_a_service_handles_the_events_of_a_key_in_order(client: Client) -> None:
    bus = client.bus("shop", "mailer", retry=0.05)
    handled = Queue[str]()

    def handle(text: str, call: quorate.BusCall) -> None:
        if text == "fails once" and call.attempt == 1:
            raise OSError
        handled.put(text)

    bus.register_event_handler("placed", handle)
    with bus:
        bus.publish_event("placed", "fails once", key="ann")
        bus.publish_event("placed", "next", key="ann")
        assert [handled.get(timeout=TIMEOUT) for _ in range(2)] == ["fails once", "next"]


def test_a_cancelled_task_keeps_its_deduplication_id(client: Client) -> None:
    bus = client.bus("shop", "office")
    first = bus.submit_task("remind", 17, deduplication_id="remind-17")
    assert bus.cancel_task(first)
    assert bus.submit_task("remind", 17, deduplication_id="remind-17") == first
    replacement = bus.submit_task("remind", 17, deduplication_id="remind-17-v2")
    assert [bus.task_status(id).state for id in (first, replacement)] == ["cancelled", "waiting"]


def test_a_handler_sees_the_time_for_which_a_schedule_planned_its_task(client: Client) -> None:
    bus, calls = client.bus("shop", "office"), Queue[quorate.BusCall]()
    bus.register_task_handler("report", lambda _, call: calls.put(call))
    with bus:
        bus.submit_task("report", None)
        assert calls.get(timeout=TIMEOUT).planned_time is None
        for text in ("tonight", "2027-03-01T02:00:00", "1969-03-01T02:00:00Z", "+12027-03-01T02:00:00Z"):
            client.publish("shop.tasks", b"null", attributes={"task": "report", "quorate.planned_time": text})
            assert calls.get(timeout=TIMEOUT).planned_time is None

        bus.schedule_task("often", "report", interval=1)
        call = calls.get(timeout=TIMEOUT)
    stored = next(it for it in client.reader("shop.tasks") if it.message_id == call.message_id)
    assert call.planned_time is not None
    assert call.planned_time.tzinfo == UTC
    assert f"{call.planned_time:%Y-%m-%dT%H:%M:%SZ}" == stored.attributes["quorate.planned_time"]


def test_the_planned_time_is_no_part_of_a_calls_equality_hash_or_positional_fields() -> None:
    plain = quorate.BusCall("id", 1, "ann", "")
    planned = quorate.BusCall("id", 1, "ann", "", planned_time=datetime(2027, 3, 1, 2, tzinfo=UTC))
    assert (planned, hash(planned)) == (plain, hash(plain))
    assert list(quorate.BusCall.__match_args__) == ["message_id", "attempt", "key", "last_error", "_delivery"]


@on_event_loop
async def test_a_handlers_own_settings_replace_those_of_the_first_sender(client: Client) -> None:
    calls, etags = [], set()

    async def hang(data: int) -> None:
        calls.append(data)
        await asyncio.Event().wait()

    async with AsyncClient() as aio:
        await aio.bus("shop", "till", attempts=100, retry=3_600).submit_task("mail", 1)
        for _ in range(2):
            bus = aio.bus("shop", "mailer")
            bus.register_task_handler("mail", hang, attempts=2, retry=Exponential(0.01, 0.02), timeout=0.05)
            bus.register_request_handler("price", hang, timeout=0.05)
            async with bus:
                failed = await anext(aio.reader("shop.failed"))
                with fails("REQUEST_FAILED", maybe_executed=True):
                    await bus.send_request("price", 2, timeout=30)
            etags.add(client.subscriptions.get("shop.task.mail").etag)
    assert failed.attributes["quorate.last_error"] == "the handler was cancelled after 50ms"
    assert (calls, len(etags)) == ([1, 1, 2, 2], 1)


def test_a_handler_has_its_own_concurrency(client: Client) -> None:
    bus, together = client.bus("shop", "mailer", concurrency=1), threading.Barrier(3, timeout=TIMEOUT)
    bus.register_event_handler("placed", lambda _: together.wait(), concurrency=2)
    with bus:
        for number in range(2):
            bus.publish_event("placed", number)
        assert together.wait() in range(3)


def test_invalid_handlers_are_refused(client: Client) -> None:
    bus: Any = client.bus("shop", "mailer")
    for name, value in (("attempts", 1_001), ("concurrency", 0), ("timeout", 0)):
        with pytest.raises(ValueError, match=f"{name} is {value}; it must be"):
            bus.register_task_handler("mail", print, **{name: value})
    with pytest.raises(TypeError, match="unknown handler option 'tries'"):
        bus.register_task_handler("mail", print, tries=1)
    with pytest.raises(TypeError, match="call"):
        bus.register_request_handler("price", lambda data, call: None)
