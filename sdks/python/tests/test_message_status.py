"""The state of a message or a task, waiting for its end, and cancelling it."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from waiting import TIMEOUT, fails, on_event_loop, publish, status, texts, until

from quorate import AsyncClient, BusCall, Cancellation, Client, DeadLetter, MessageStatus, PermanentError
from quorate.testing import DevCluster

pytestmark = pytest.mark.usefixtures("jobs")

CANCELLED = Cancellation(True, MessageStatus("cancelled"))


def test_a_message_waits_runs_and_is_done_and_then_a_cancel_is_too_late(client: Client) -> None:
    id = client.publish("jobs", "resize").message_id
    assert client.messages.status("workers", id) == MessageStatus("waiting")
    with client.subscriber("workers") as deliveries:
        delivery = next(deliveries)
        late = client.messages.cancel("workers", id)
        assert (bool(late), late.status, late.status.has_ended) == (False, MessageStatus("running", 1), False)
        delivery.ack()
    assert client.messages.wait("workers", id) == MessageStatus("done")
    assert client.messages.cancel("workers", id) == Cancellation(False, MessageStatus("done"))
    assert status(client, "workers", "cancelled_total") == 0


def test_a_failed_message_is_retrying_or_dead_with_its_error(client: Client) -> None:
    client.topics.create("failed")
    client.subscriptions.update("workers", retry=600, dead_letter=DeadLetter("failed"))
    retried, dead = (client.publish("jobs", number).message_id for number in range(2))
    with client.subscriber("workers") as deliveries:
        next(deliveries).nack(error="no disk")
        next(deliveries).dead_letter(error="no image")
    retrying = client.messages.status("workers", retried)
    assert (retrying.state, retrying.attempts, retrying.last_error) == ("retrying", 1, "no disk")
    assert retrying.next_time and retrying.next_time > datetime.now(UTC) + timedelta(minutes=5)
    assert client.messages.cancel("workers", retried) == CANCELLED
    assert client.messages.wait("workers", dead) == MessageStatus("dead", 1, None, "no image")
    assert client.subscriptions.redrive("workers").redriven == 1
    assert client.messages.status("workers", dead).state == "waiting"


def test_a_message_is_scheduled_expired_or_unknown(client: Client) -> None:
    client.subscriptions.create("nobody", "jobs", filter='attributes.kind == "none"')
    due = datetime.now(UTC).replace(microsecond=0) + timedelta(hours=1)
    later = client.publish("jobs", "later", delay=due).message_id
    assert client.messages.status("workers", later) == MessageStatus("scheduled", next_time=due)
    assert client.messages.wait("workers", client.publish("jobs", "brief", expire=0.5).message_id).state == "expired"
    assert client.messages.wait("nobody", later) == MessageStatus("unknown")
    assert client.messages.status("nobody", later).unknown_reason == "filtered"
    assert client.messages.cancel("nobody", later) == Cancellation(False, MessageStatus("unknown"))


def test_a_cancel_is_for_one_subscription_keeps_the_message_and_outlasts_a_seek(client: Client) -> None:
    client.subscriptions.create("auditors", "jobs")
    id = client.publish("jobs", "cancelled").message_id
    client.publish("jobs", "kept")
    assert [client.messages.cancel("workers", id) for _ in range(2)] == [CANCELLED] * 2
    assert status(client, "workers", "cancelled_total") == 1
    for _ in range(2):
        with client.subscriber("workers") as deliveries:
            delivery = next(deliveries)
            assert delivery.text == "kept"
            delivery.ack()
        client.subscriptions.seek("workers", "earliest")
    assert [client.messages.status(it, id).state for it in ("workers", "auditors")] == ["cancelled", "waiting"]
    assert texts(client, "jobs") == ["cancelled", "kept"]


def test_a_list_selects_by_state_across_pages(client: Client) -> None:
    publish(client, 1_001)
    later = client.publish("jobs", "later", delay=3_600, attributes={"kind": "mail"}).message_id
    first, second = client.messages.list_by_state("workers", limit=2)
    assert (first[0].json(), second[0].json(), second[1]) == (0, 1, MessageStatus("waiting"))
    assert client.messages.cancel("workers", second[0].message_id)
    found = client.messages.list_by_state("workers", "scheduled", "cancelled")
    assert [(message.text, it.state) for message, it in found] == [("1", "cancelled"), ("later", "scheduled")]
    assert len(client.messages.list_by_state("workers", "waiting", limit=5_000)) == 1_000
    assert len(client.messages.list_by_state("workers", "waiting")) == 100
    newest = client.messages.list_by_state("workers", limit=2, newest_first=True)
    assert [(message.text, it.state) for message, it in newest] == [("later", "scheduled"), ("1000", "waiting")]
    for found in (
        client.messages.list_by_state("workers", start=1_001),
        client.messages.list_by_state("workers", filter='attributes.kind == "mail"'),
    ):
        assert [message.message_id for message, _ in found] == [later]


def test_a_list_selects_running_dead_expired_and_unknown_messages(client: Client) -> None:
    client.topics.create("failed")
    client.subscriptions.update("workers", dead_letter=DeadLetter("failed"))
    expired = client.publish("jobs", "expired", expire=0.05).message_id
    assert client.messages.wait("workers", expired).state == "expired"
    dead = client.publish("jobs", "dead").message_id
    client.publish("jobs", "running")

    with client.subscriber("workers") as deliveries:
        next(deliveries).dead_letter()
        assert next(deliveries).text == "running"
        assert client.messages.wait("workers", dead).state == "dead"
        for state in ("running", "dead", "expired"):
            assert [message.text for message, _ in client.messages.list_by_state("workers", state)] == [state]
        assert client.messages.list_by_state("workers", "unknown") == []

    # A subscription that starts at the end of the log has never had the earlier messages.
    client.subscriptions.create("auditors", "jobs")
    client.publish("jobs", "waiting")
    unknown = client.messages.list_by_state("auditors", "unknown")
    assert [message.text for message, _ in unknown] == ["expired", "dead", "running"]


def test_wrong_input_names_its_field(client: Client) -> None:
    client.topics.create("other")
    id, foreign = (client.publish(topic, 1).message_id for topic in ("jobs", "other"))
    for call in (client.messages.status, client.messages.wait, client.messages.cancel):
        for field, subscription, message_id in (
            ("message_id", "workers", "17"),
            ("subscription", "workers", foreign),
            ("subscription", "", id),
        ):
            with fails("INVALID_ARGUMENT") as raised:
                call(subscription, message_id)
            assert raised.value.metadata["field"] == field
        with fails("SUBSCRIPTION_NOT_FOUND"):
            call("nobody", id)
    with pytest.raises(ValueError, match="a state is 'failed'; it must be one of scheduled, "):
        client.messages.list_by_state("workers", "failed")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="limit is 0"):
        client.messages.list_by_state("workers", limit=0)


def test_a_tasks_id_is_enough_to_ask_wait_and_cancel(client: Client) -> None:
    def send(address: str) -> None:
        handled.append(address)
        if "@" not in address:
            raise PermanentError("no address")

    bus, handled = client.bus("shop", "mailer", concurrency=1), list[str]()
    cancelled, sent, wrong = (bus.submit_task("mail", it) for it in ("ann@example.com", "bob@example.com", "eve"))
    with pytest.raises(TimeoutError):
        bus.wait_for_task(sent, timeout=0.2)
    assert (bus.task_status(sent).state, bus.cancel_task(cancelled)) == ("waiting", CANCELLED)
    bus.register_task_handler("mail", send)
    with bus:
        assert bus.wait_for_task(sent, timeout=TIMEOUT).state == "done"
        assert bus.wait_for_task(wrong) == MessageStatus("dead", 1, None, "PermanentError: no address")
    assert not bus.cancel_task(sent)
    assert handled == ["bob@example.com", "eve"]


def test_a_busy_worker_gives_up_its_prefetched_tasks_and_on_request_its_running_one(client: Client) -> None:
    def send(name: str, call: BusCall) -> None:
        started.append(name)
        if name == "running":
            until(lambda: call.lease_lost)

    bus, started = client.bus("shop", "mailer", concurrency=1), list[str]()
    running, cancelled, last = (bus.submit_task("mail", it) for it in ("running", "cancelled", "last"))
    bus.register_task_handler("mail", send)
    with bus:
        until(lambda: started and status(client, "shop.task.mail", "in_flight_messages") == 3)
        assert bus.task_status(cancelled) == MessageStatus("waiting")
        assert bus.cancel_task(cancelled) == CANCELLED
        assert bus.cancel_task(running) == Cancellation(False, MessageStatus("running", 1))
        assert bus.cancel_task(running, even_if_running=True) == CANCELLED
        assert bus.wait_for_task(last, timeout=TIMEOUT).state == "done"
    assert started == ["running", "last"]


def test_a_prefetched_message_is_returned_after_its_expiry(client: Client) -> None:
    with client.subscriber("workers") as deliveries:
        expired = client.publish("jobs", "expired", expire=2).message_id
        client.publish("jobs", "kept")
        assert client.messages.wait("workers", expired, timeout=TIMEOUT).state == "expired"
        assert next(deliveries).text == "kept"


@on_event_loop
async def test_many_waits_outlast_an_outage_and_the_clients_timeout(caplog: pytest.LogCaptureFixture) -> None:
    with DevCluster(1) as cluster, Client(cluster.servers, timeout=TIMEOUT) as admin:
        admin.topics.create("jobs")
        admin.subscriptions.create("workers", "jobs")
        id = admin.publish("jobs", "resize").message_id
        async with AsyncClient(cluster.servers, timeout=3) as aio:
            await aio.topics.get("jobs")
            # The first 32 waits have calls of their own, and the others share a stream.
            waits = asyncio.gather(*(aio.messages.wait("workers", id) for _ in range(40)))
            await asyncio.to_thread(cluster.cli, "dev", "kill", "all")
            await asyncio.to_thread(until, lambda: "waiting for the cluster" in caplog.text)
            await asyncio.to_thread(cluster.cli, "dev", "restart", "all")
            assert await asyncio.to_thread(admin.messages.cancel, "workers", id)
            assert set(await waits) == {MessageStatus("cancelled")}


@on_event_loop
async def test_many_waits_leave_room_for_other_calls(client: Client) -> None:
    ids = [client.publish("jobs", "due").message_id, client.publish("jobs", "delayed", delay=3_600).message_id]
    async with AsyncClient() as aio:
        # A connection allows only 1,024 calls.
        waits = asyncio.gather(*(aio.messages.wait("workers", id, timeout=TIMEOUT) for id in ids * 600))
        with pytest.raises(TimeoutError):
            await aio.messages.wait("workers", ids[0], timeout=1)
        with fails("SUBSCRIPTION_NOT_FOUND"):
            await aio.messages.wait("nobody", ids[0])
        for id in ids:
            assert await aio.messages.cancel("workers", id) == CANCELLED
        assert set(await waits) == {MessageStatus("cancelled")}
