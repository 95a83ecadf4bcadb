"""Schedules, and the tasks that they submit."""

import re
from datetime import UTC, datetime, timedelta
from itertools import islice, pairwise
from pathlib import Path
from queue import Queue
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from opentelemetry import trace
from waiting import TIMEOUT, fails, on_event_loop, texts, until

from quorate import AsyncClient, BusCall, Client, v1

pytestmark = pytest.mark.usefixtures("jobs")

GUIDE = (Path(__file__).parents[3] / "docs/guides/schedules.md").read_text()


def test_the_shop_of_the_guide_has_under_30_lines() -> None:
    [shop] = [code for code in re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL) if "status_page" in code]
    assert len(shop.splitlines()) < 30


def test_each_occurrence_is_published_once_with_its_planned_time(client: Client) -> None:
    client.schedules.put("tick", "jobs", {"n": 1}, interval=1, attributes={"a": "b"}, ordering_key="k", priority=3)
    with client.reader("jobs") as reader:
        messages = list(islice(reader, 3))
    planned = [datetime.fromisoformat(it.attributes.pop("quorate.planned_time")) for it in messages]
    assert [later - earlier for earlier, later in pairwise(planned)] == [timedelta(seconds=1)] * 2
    for it in messages:
        assert (it.json(), it.ordering_key, it.priority) == ({"n": 1}, "k", 3)
        assert it.attributes == {"a": "b", "quorate.schedule": "tick"}
    status = client.schedules.get("tick").status
    assert (status.published_total >= 3, status.missed_total, status.problem) == (True, 0, "")


def test_a_preview_has_the_next_times_in_the_zone_and_creates_nothing(client: Client) -> None:
    shown = client.schedules.preview("nightly", "jobs", cron="30 2 * * *", time_zone="Asia/Tokyo", missed="all")
    assert [f"{it.ToDatetime(UTC):%H:%M}" for it in shown.next_times] == ["17:30"] * 5
    assert (shown.missed, shown.missed_limit) == (v1.MissedPolicy.MISSED_POLICY_ALL, 100)
    shown = client.schedules.preview("often", "jobs", interval=timedelta(hours=7), missed="skip")
    assert [it.seconds % (7 * 3600) for it in shown.next_times] == [0] * 5
    assert shown.missed == v1.MissedPolicy.MISSED_POLICY_SKIP
    assert client.schedules.list() == []


def test_a_time_zone_can_be_a_zone_info(client: Client) -> None:
    shown = client.schedules.preview("nightly", "jobs", cron="@daily", time_zone=ZoneInfo("Asia/Tokyo"))
    assert shown.time_zone == "Asia/Tokyo"
    with pytest.raises(TypeError, match="time_zone is 9; it must be"):
        client.schedules.preview("nightly", "jobs", cron="@daily", time_zone=9)  # type: ignore[arg-type]


def test_an_interval_counts_from_its_start(client: Client) -> None:
    start, interval = datetime(2900, 3, 1, 9, tzinfo=ZoneInfo("Asia/Tokyo")), timedelta(days=14)
    schedule = client.bus("shop", "till").schedule_task("billing", "bill", interval=interval, start=start)
    assert [it.ToDatetime(UTC) for it in schedule.next_times[:2]] == [start, start + interval]


def test_a_put_replaces_a_definition_and_ends_no_pause(client: Client) -> None:
    created = client.schedules.create("report", "jobs", "old", cron="@yearly", priority=1)
    assert client.schedules.create("report", "jobs", "old", cron="@yearly", priority=1) == created
    with fails("RESOURCE_EXISTS"):
        client.schedules.create("report", "jobs", "new", cron="@yearly")
    assert client.schedules.pause("report").paused
    put = client.schedules.put("report", "jobs", "new", cron="@yearly")
    assert (put.message.data, put.message.priority, put.paused, len(put.next_times)) == (b"new", 0, True, 0)
    assert len(client.schedules.resume("report").next_times) == 5


def test_a_definition_has_no_trace(client: Client) -> None:
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(1, 2, False, trace.TraceFlags(1)))):
        client.publish("jobs", "traced")
        schedule = client.schedules.put("report", "jobs", cron="@yearly")
    assert ["traceparent" in it.attributes for it in client.reader("jobs", stop_at_end=True)] == [True]
    assert not schedule.message.attributes


def test_a_paused_schedule_runs_on_request_and_its_messages_outlast_it(client: Client) -> None:
    client.schedules.put("report", "jobs", "sales", interval=1, paused=True)
    ids = [client.schedules.run("report") for _ in range(2)]
    assert client.schedules.get("report").status.published_total == 0
    client.schedules.delete("report")
    stored = [(it.message_id, it.attributes["quorate.manual"]) for it in client.reader("jobs", stop_at_end=True)]
    assert stored == [(id, "true") for id in ids]
    for method in ("get", "pause", "resume", "run", "delete"):
        with fails("RESOURCE_NOT_FOUND"):
            getattr(client.schedules, method)("report")


@on_event_loop
async def test_a_list_has_all_pages_and_a_schedule_ends_with_its_topic(client: Client) -> None:
    # A page ends after 1 MiB.
    names = [f"large-{number:02}" for number in range(20)]
    async with AsyncClient() as aio:
        await aio.topics.create("other")
        await aio.schedules.put("small", "other", cron="@yearly")
        for name in names:
            await aio.schedules.put(name, "jobs", bytes(60_000), cron="@yearly")
        assert [it.name for it in await aio.schedules.list()] == [*names, "small"]
        assert [it.name for it in await aio.schedules.list("other")] == ["small"]
        await aio.topics.delete("jobs")
        assert [it.name for it in await aio.schedules.list()] == ["small"]


@pytest.mark.parametrize(
    ("field", "settings"),
    [
        ("cron", {}),
        ("cron", {"cron": "61 * * * *"}),
        ("cron", {"cron": "0 0 30 2 *"}),
        ("cron", {"cron": "@daily", "interval": 60}),
        ("time_zone", {"cron": "@daily", "time_zone": "Berlin"}),
        ("time_zone", {"interval": 60, "time_zone": "UTC"}),
        ("interval", {"interval": 1.5}),
        ("start_time", {"cron": "@daily", "start": datetime(2027, 3, 1, tzinfo=UTC)}),
        ("start_time", {"interval": 60, "start": datetime(1969, 12, 31, tzinfo=UTC)}),
        ("missed_limit", {"cron": "@daily", "missed_limit": 5}),
        ("message.attributes", {"cron": "@daily", "attributes": {"quorate.schedule": "other"}}),
        ("message.ordering_key", {"cron": "@yearly", "ordering_key": "changed"}),
    ],
)
def test_the_broker_names_a_wrong_field(client: Client, field: str, settings: dict[str, Any]) -> None:
    before = client.schedules.put("report", "jobs", cron="@yearly")
    for send in (client.schedules.preview, client.schedules.put):
        with fails("INVALID_ARGUMENT") as raised:
            send("report", "jobs", **settings)
        assert raised.value.metadata["field"] == field
    assert client.schedules.get("report") == before


def test_wrong_arguments_are_named_and_create_nothing(client: Client) -> None:
    bus: Any = client.bus("shop", "till")
    for name, value in (("missed", "some"), ("missed_limit", 0), ("missed_limit", 101), ("interval", 0)):
        with pytest.raises(ValueError, match=f"{name} is {value!r}; it must be"):
            bus.schedule_task("nightly", "report", **{name: value})
    with pytest.raises(TypeError, match="unknown schedule setting 'paused'"):
        bus.schedule_task("nightly", "report", cron="@daily", paused=True)
    with pytest.raises(TypeError, match="unknown schedule setting 'delay'"):
        client.schedules.put("report", "jobs", cron="@daily", delay=1)  # type: ignore[call-arg]
    with fails("INVALID_ARGUMENT") as raised:
        bus.schedule_task("nightly", "report", cron="@daily", priority=10)
    assert "priority is 10" in raised.value.message
    with fails("INVALID_NAME"):
        bus.schedule_task("", "report", cron="@daily")
    with fails("MESSAGE_TOO_LARGE"):
        client.schedules.put("report", "jobs", bytes(65_537), cron="@daily")
    with fails("TOPIC_NOT_FOUND"):
        client.schedules.put("report", "shop.tasks", cron="@daily")
    assert client.schedules.list() == []


def test_a_scheduled_task_reaches_a_worker_that_starts_later(client: Client) -> None:
    sender, calls = client.bus("shop", "till"), Queue[tuple[str, BusCall]]()
    schedule = sender.schedule_task("often", "report", "sales", interval=1, priority=2, key="berlin")
    message = v1.Message(data=b'"sales"', attributes={"task": "report"}, ordering_key="berlin", priority=2)
    assert (schedule.name, schedule.topic, schedule.message) == ("shop.schedule.often", "shop.tasks", message)
    until(lambda: texts(client, "shop.tasks"))
    first = next(client.reader("shop.tasks")).message_id
    assert sender.task_status(first).state == "waiting"
    worker = client.bus("shop", "reports", concurrency=1)
    worker.register_task_handler("report", lambda data, call: calls.put((data, call)))
    with worker:
        assert calls.get(timeout=TIMEOUT) == ("sales", BusCall(first, 1, "berlin", ""))
        assert sender.wait_for_task(first).state == "done"
