"""Requests, transactions, streams and the bus."""

import asyncio
import gc
import os
from dataclasses import dataclass
from queue import Queue
from typing import TYPE_CHECKING

import pydantic
import pytest
from waiting import TIMEOUT, fails, on_event_loop, status, texts, until

from quorate import AsyncClient, Client, Committed, Message, Request, Retention, Step

if TYPE_CHECKING:
    from quorate import BusCall, SagaCall


@dataclass
class Order:
    cents: int


class Mail(pydantic.BaseModel):
    to: str


def test_a_request_gets_a_reply_or_the_handlers_error(client: Client) -> None:
    def shout(request: Request) -> Message:
        return Message(request.text.upper() * int(request.attributes["times"]), attributes={"by": "python"})

    with fails("NO_REPLIER"):
        client.request("shout", timeout=30)
    replier = client.replier("shout")
    replier.start(shout)
    for attributes, error in (({}, "KeyError"), ({"times": "2000000"}, "the limit is 1048576")):
        with fails("REQUEST_FAILED", maybe_executed=True) as raised:
            client.request("shout", "a", attributes=attributes, timeout=30)
        assert error in raised.value.message
    reply = client.request("shout", "a", attributes={"times": "2"}, timeout=30)
    assert (reply.text, reply.attributes) == ("AA", {"by": "python"})
    replier.close()
    with fails("NO_REPLIER"):
        client.request("shout", timeout=30)


def test_gather_collects_a_reply_from_each_replier(client: Client) -> None:
    client.replier("who").start(lambda _: "a")
    client.replier("who").start(lambda _: "b")
    gc.collect()
    assert sorted(reply.text for reply in client.gather("who", timeout=30).replies) == ["a", "b"]
    with fails("INVALID_NAME"):
        client.replier("no spaces").start(print)


def test_each_replier_gets_the_attributes_of_a_gather(client: Client) -> None:
    for _ in range(2):
        client.replier("stock").start(lambda request: dict(request.attributes))
    gathered = client.gather("stock", attributes={"item": "tea"}, timeout=30)
    assert [reply.json() for reply in gathered.replies] == [{"item": "tea"}] * 2


@on_event_loop
async def test_a_stopping_replier_answers_its_running_request(client: Client) -> None:
    async with AsyncClient() as aio:
        replier = aio.replier("last")

        async def answer(_: Request) -> str:
            replier.stop()
            await aio.topics.list()
            return "bye"

        await replier.start(answer)
        assert (await aio.request("last", timeout=30)).text == "bye"


def test_a_transaction_that_is_repeated_with_its_id_and_delivery_is_a_duplicate(client: Client, jobs: None) -> None:
    client.topics.create("results")
    client.publish("jobs", "input")
    with client.subscriber("workers") as deliveries:
        job = next(deliveries)

        def commit(id: str) -> Committed:
            transaction = client.transaction(id)
            transaction.publish("results", "output")
            transaction.ack(job)
            return transaction.commit()

        first, repeat = commit("job-1"), commit("job-1")
        assert (first.duplicate, repeat.duplicate, repeat.message_ids) == (False, True, first.message_ids)
        with fails("DELIVERY_LOST"):
            commit("job-2")
    until(lambda: texts(client, "results"))
    assert texts(client, "results") == ["output"]


def test_a_transaction_publishes_and_acknowledges_once(client: Client, jobs: None) -> None:
    client.topics.create("results")
    client.publish("jobs", "input")
    with client.subscriber("workers") as deliveries:
        job = next(deliveries)
        with pytest.raises(ZeroDivisionError), client.transaction() as aborted:
            aborted.publish("results", "aborted")
            raise ZeroDivisionError
        with client.transaction() as transaction:
            transaction.publish("results", "output")
            transaction.ack(job)
        with fails("DELIVERY_LOST"), client.transaction() as second:
            second.publish("results", "twice")
            second.ack(job)
    with pytest.raises(RuntimeError, match="after commit"):
        transaction.publish("results", "late")
    until(lambda: texts(client, "results"))
    assert texts(client, "results") == ["output"]
    assert status(client, "workers", "backlog_messages") == 0


def test_a_half_message_is_invisible_until_it_is_decided(client: Client) -> None:
    client.topics.create("orders")
    with client.transaction("order-7") as transaction:
        transaction.publish("orders", "placed")
        handle = transaction.hold()
    assert texts(client, "orders") == []
    client.decide(handle, publish=True)
    with fails("TRANSACTION_DECIDED"):
        client.decide(handle, publish=False)
    assert next(client.reader("orders")).text == "placed"


def test_a_stream_checks_versions_and_is_read_across_pages(client: Client) -> None:
    client.topics.create("accounts", keyed=True)
    accounts = client.streams("accounts")
    assert accounts.last("a") == (None, "none")
    first = accounts.append("a", *range(1_000), expected="none")
    second = accounts.append("a", Message(1_000, attributes={"type": "last"}), expected=first)
    with fails("VERSION_MISMATCH") as raised:
        accounts.append("a", "stale", expected=first)
    assert raised.value.metadata["version"] == second
    events, version = accounts.read("a")
    assert ([event.json() for event in events], version) == (list(range(1_001)), second)
    assert [event.attributes for event in accounts.read("a", after=first)[0]] == [{"type": "last"}]


@on_event_loop
async def test_each_service_gets_an_event_as_its_annotated_type(client: Client) -> None:
    seen: asyncio.Queue[object] = asyncio.Queue()

    async def bill(order: "Order") -> None:  # noqa: UP037 - the bus must resolve the text
        seen.put_nowait(order)

    async with AsyncClient() as aio:
        billing, shipping = aio.bus("shop", "billing"), aio.bus("shop", "shipping")
        billing.register_event_handler("placed", bill)
        shipping.register_event_handler("placed", seen.put)
        with pytest.raises(ValueError, match="already"):
            billing.register_event_handler("placed", bill)
        async with billing, shipping:
            await billing.publish_event("other", 1)
            await billing.publish_event("placed", Order(5))
            assert sorted([await seen.get(), await seen.get()], key=str) == [Order(5), {"cents": 5}]
    subscription = client.subscriptions.get("shop.billing.on.placed")
    assert (subscription.topic, subscription.filter) == ("shop.events", 'attributes.event == "placed"')


def test_tasks_wait_for_a_worker_and_follow_their_priority_and_delay(client: Client) -> None:
    bus, done = client.bus("shop", "mailer", concurrency=1, attempts=1), Queue[str]()
    bus.submit_task("mail", Mail(to="tomorrow"), priority=9, delay=86_400)
    bus.submit_task("mail", Mail(to="low"))
    bus.submit_task("mail", Mail(to="high"), priority=5)
    bus.submit_task("mail", "not a mail")

    def send(mail: Mail) -> None:
        done.put(mail.to)

    bus.register_task_handler("mail", send)
    with bus:
        assert [done.get(timeout=TIMEOUT), done.get(timeout=TIMEOUT)] == ["high", "low"]
        failed = next(client.reader("shop.failed"))
    assert failed.json() == "not a mail" and "ValidationError" in failed.attributes["quorate.last_error"]
    assert done.empty()


def test_a_handler_may_name_types_that_only_type_checkers_import(client: Client) -> None:
    bus, done = client.bus("shop", "orders"), Queue[tuple[Order, int]]()

    def record(order: Order, call: BusCall | SagaCall) -> None:
        done.put((order, call.attempt))

    bus.register_task_handler("bill", record)
    bus.register_action_handler("charge", record)
    with bus:
        bus.submit_task("bill", Order(5))
        assert done.get(timeout=TIMEOUT) == (Order(5), 1)

        bus.start_saga(bus.create_saga("order", [Step("charge")]), "first", Order(7))
        assert done.get(timeout=TIMEOUT) == (Order(7), 1)


def test_the_bus_recreates_a_deleted_topic(client: Client) -> None:
    bus, done = client.bus("shop", "mailer"), Queue[int]()
    bus.register_task_handler("mail", done.put)
    with bus:
        client.topics.delete("shop.tasks")
        until(lambda: client.subscriptions.list())
        bus.submit_task("mail", 1)
        assert done.get(timeout=TIMEOUT) == 1


def test_a_bus_creates_only_the_topics_that_it_uses_also_after_their_deletion(client: Client) -> None:
    with client.bus("shop", "till") as bus:
        bus.register_request_handler("price", lambda cents: cents * 2)
        bus.start()
        assert bus.send_request("price", 2, timeout=30) == 4
        assert client.topics.list() == []
        for number in range(2):
            bus.publish_event("placed", number)
            assert sorted(topic.name for topic in client.topics.list()) == ["shop.events", "shop.failed"]
            assert texts(client, "shop.events") == [str(number)]
            client.topics.delete("shop.events")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_starts_the_handlers_of_an_inherited_bus_and_closes_only_its_own(client: Client) -> None:
    bus = client.bus("shop", "till")
    bus.register_request_handler("pid", lambda _: os.getpid())
    with bus:
        if (child := os.fork()) == 0:
            try:
                with bus:
                    pids = {reply.json() for reply in client.gather("shop.pid", b"null", timeout=30).replies}
                os._exit(0 if pids == {os.getpid(), os.getppid()} else 2)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        assert bus.send_request("pid", None, timeout=30) == os.getpid()


def test_a_delay_beyond_the_retention_fails_a_transaction_or_an_append(client: Client) -> None:
    client.topics.create("events", keyed=True, retention=Retention(age=3600))
    late = Message("late", delay=7200)
    transaction = client.transaction()
    transaction.publish("events", "valid")
    transaction.publish("events", late)
    for send in (transaction.commit, lambda: client.streams("events").append("key", "valid", late, expected="any")):
        with fails("INVALID_ARGUMENT") as raised:
            send()
        assert (raised.value.metadata["field"], raised.value.metadata["position"]) == ("deliver_at", "1")
    assert texts(client, "events") == []
