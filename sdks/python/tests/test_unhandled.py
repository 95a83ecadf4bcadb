"""The jobs of a queue that nobody has handled."""

from datetime import UTC, datetime, timedelta
from queue import Queue

import pytest
from waiting import TIMEOUT, fails, on_event_loop, publish, status, texts, until

from quorate import AsyncClient, Client, v1

TO_RESULTS = v1.Route(to=[v1.RouteDestination(topic="results")])


def cleanup(client: Client) -> v1.CleanupStatus:
    return client.topics.get("jobs").partition_status[0].cleanup


@pytest.fixture
def waiting(client: Client) -> None:
    """The queue `jobs`, with three jobs and no subscription."""
    client.topics.create("jobs", queue=True)
    publish(client, 3)


def test_each_subscription_of_a_queue_gets_the_waiting_jobs(client: Client, waiting: None) -> None:
    client.subscriptions.create("workers", "jobs")
    client.subscriptions.create("second", "jobs")
    assert [status(client, it, "backlog_messages") for it in ("workers", "second")] == [3, 3]

    with fails("WOULD_DROP_MESSAGES"):
        client.subscriptions.delete("second")
    client.subscriptions.delete("second", force=True)
    assert [it.name for it in client.subscriptions.list("jobs")] == ["workers"]


def test_a_seek_to_a_time_skips_waiting_jobs_only_with_force(client: Client, waiting: None) -> None:
    client.subscriptions.create("workers", "jobs")
    later = datetime.now(UTC) + timedelta(hours=1)
    client.subscriptions.seek("workers", later)
    assert status(client, "workers", "backlog_messages") == 3
    client.subscriptions.seek("workers", later, force=True)
    assert status(client, "workers", "backlog_messages") == 0


@on_event_loop
async def test_the_first_route_of_a_queue_gets_the_waiting_jobs(client: Client, waiting: None) -> None:
    async with AsyncClient() as aio:
        await aio.topics.create("results")
        await aio.subscriptions.create("forward", "jobs", route=TO_RESULTS, if_missing=True)
        results = aio.reader("results")
        assert sorted([(await anext(results)).json() for _ in range(3)]) == [0, 1, 2]


def test_an_explicit_start_leaves_the_waiting_jobs_and_they_are_reported(client: Client, waiting: None) -> None:
    client.subscriptions.create("workers", "jobs", start="latest")
    assert status(client, "workers", "backlog_messages") == 0
    until(lambda: cleanup(client).unhandled.messages == 3)
    unhandled = cleanup(client).unhandled
    assert (unhandled.first_offset, unhandled.reported) == (0, True)
    client.subscriptions.create("from-zero", "jobs", start=0)
    assert status(client, "from-zero", "backlog_messages") == 3


def test_unhandled_jobs_stay_until_the_queue_drops_them(client: Client) -> None:
    assert client.topics.create("jobs", queue=True, acknowledged_retention=0).unhandled == "keep"
    publish(client, 3)
    client.subscriptions.create("workers", "jobs", start="latest")
    until(lambda: cleanup(client).blocked_by == "unhandled")
    assert client.topics.update("jobs", labels={"a": "b"}).unhandled == "keep"
    assert len(texts(client, "jobs")) == 3
    assert client.topics.update("jobs", unhandled="drop").unhandled == "drop"
    until(lambda: client.topics.get("jobs").partition_status[0].log_start_offset == 3)
    assert client.topics.update("jobs", unhandled="report").unhandled == "keep"
    with fails("INVALID_ARGUMENT"):
        client.topics.update("jobs", unhandled="hold")  # type: ignore[arg-type]
    with fails("INVALID_ARGUMENT"):
        client.topics.create("plain", unhandled="keep")


def test_the_status_says_when_the_oldest_job_is_due(client: Client) -> None:
    client.topics.create("jobs", queue=True, acknowledged_retention=0)
    client.subscriptions.create("workers", "jobs")
    client.publish("jobs", "reminder", delay=30 * 86_400)
    until(lambda: cleanup(client).HasField("oldest_due_time"))


def test_a_bus_repeats_no_finished_task_and_loses_none_when_its_subscription_is_deleted(client: Client) -> None:
    sender, done = client.bus("shop", "till"), Queue[str]()

    def work_until_idle() -> list[str]:
        worker = client.bus("shop", "mailer")
        worker.register_task_handler("mail", done.put)
        with worker:
            until(lambda: status(client, "shop.task.mail", "backlog_messages") == 0)
        return sorted(done.get() for _ in range(done.qsize()))

    sender.submit_task("mail", "finished")
    assert work_until_idle() == ["finished"]
    sender.submit_task("mail", "waiting")
    client.subscriptions.delete("shop.task.mail")
    assert work_until_idle() == ["waiting"]
    sender.submit_task("mail", "earlier")
    client.subscriptions.delete("shop.task.mail")
    sender.submit_task("mail", "later")
    assert work_until_idle() == ["earlier", "later"]


def test_a_new_service_gets_only_new_events(client: Client) -> None:
    bus, seen = client.bus("shop", "billing", concurrency=1), Queue[str]()
    bus.publish_event("placed", "old")
    bus.register_event_handler("placed", seen.put)
    with bus:
        bus.publish_event("placed", "new")
        assert seen.get(timeout=TIMEOUT) == "new"
    assert seen.empty()


def test_deleting_a_topic_names_its_subscriptions_and_routes(client: Client, jobs: None) -> None:
    client.topics.create("results")
    client.subscriptions.create("forward", "jobs", route=TO_RESULTS)
    deleted = client.topics.delete_and_list("jobs")
    assert (list(deleted.subscriptions), list(deleted.routes)) == (["workers"], ["forward"])
