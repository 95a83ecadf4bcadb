"""Schedules: messages that the broker publishes by a cron expression, or at an interval."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Literal, TypedDict, Unpack
lazy from zoneinfo import ZoneInfo

from . import _core
from ._call import all_pages, call
from ._errors import check_keys, check_range, chosen
from ._message import Message, Seconds, duration, seconds
from ._sync import _blocking, _Wrapper
lazy from . import v1

_INTERVAL_SECONDS_MAX = 366 * 24 * 3600
_MISSED_LIMIT_MAX = 100
_POLICIES = {"latest": "MISSED_POLICY_LATEST", "skip": "MISSED_POLICY_SKIP", "all": "MISSED_POLICY_ALL"}


class ScheduleTiming(TypedDict, total=False):
    """When a schedule publishes. It needs either `cron` or `interval`.

    Attributes:
        cron: Five fields, as in "30 2 * * *", or a name such as "@daily".
        time_zone: For `cron`: a name of the IANA database, such as "Europe/Berlin", or a `ZoneInfo`. Default "UTC".
        interval: Whole seconds, from 1 s to 366 days. The occurrences are its multiples since `start`, or else 1970.
        start: For `interval`: the first occurrence. Those before the put are left out. Give a fixed time, because
            another start is another timing.
        missed: What is published after downtime, which is when an occurrence is more than a minute late. "latest", the
            default, is the newest occurrence, "skip" that one unless it is late too, and "all" the newest
            `missed_limit`.
        missed_limit: For "all": 1 to 100. Default 100.
    """

    cron: str
    time_zone: "str | ZoneInfo"  # noqa: UP037 - without quotes, defining this class would import zoneinfo
    interval: Seconds | None
    start: datetime | None
    missed: Literal["latest", "skip", "all"]
    missed_limit: int | None


class ScheduleSettings(ScheduleTiming, total=False):
    """The timing of a schedule, and the options of its message, which has at most 64 KiB with them.

    Attributes:
        attributes: Each occurrence also gets `quorate.schedule` and `quorate.planned_time`.
        ordering_key: It can't change.
        priority: 0 to 9.
        paused: Counts only for a new schedule.
    """

    attributes: Mapping[str, str]
    ordering_key: str
    priority: int
    paused: bool


class AsyncSchedules:
    """Administers schedules, which publish each occurrence exactly once. This is `client.schedules`.

    Results are the messages of `quorate.v1`. Their `warnings` say if a timing from before 0.6.0 is ambiguous.
    `RESOURCE_NOT_FOUND`: there is no such schedule.
    """

    def __init__(self, core: _core.Client) -> None:
        self._core = core

    async def put(self, name: str, topic: str, data: object = b"", **settings: Unpack[ScheduleSettings]) -> v1.Schedule:
        """Creates a schedule, or replaces its whole definition. The topic can't change. `data` is as in `Message`.

        A service can call this at each start: that changes nothing, and ends no pause. The schedule publishes with the
        permissions of the caller who has last changed it.
        """
        return await self._put(v1.PutScheduleRequest(schedule=definition(name, topic, data, settings)))

    async def create(
        self, name: str, topic: str, data: object = b"", **settings: Unpack[ScheduleSettings]
    ) -> v1.Schedule:
        """Like `put`, but fails with `RESOURCE_EXISTS` if a schedule of this name has another definition."""
        schedule = definition(name, topic, data, settings)
        return await self._put(v1.PutScheduleRequest(schedule=schedule, create_only=True))

    async def preview(
        self, name: str, topic: str, data: object = b"", **settings: Unpack[ScheduleSettings]
    ) -> v1.Schedule:
        """Returns the schedule as `put` would leave it, with its `next_times`. Changes nothing."""
        schedule = definition(name, topic, data, settings)
        return await self._put(v1.PutScheduleRequest(schedule=schedule, validate_only=True))

    async def get(self, name: str) -> v1.Schedule:
        """Returns a schedule with its `next_times`, and with its `status` if the partition's leader answers."""
        return (await call(self._core, v1.GetScheduleRequest(name=name), v1.GetScheduleResponse)).schedule

    async def list(self, topic: str = "") -> Sequence[v1.Schedule]:
        """Returns the schedules that the caller may see, by name: those of a topic, or all."""
        pages = await all_pages(self._core, v1.ListSchedulesRequest(topic=topic), v1.ListSchedulesResponse)
        return [item for page in pages for item in page.schedules]

    async def pause(self, name: str) -> v1.Schedule:
        """Stops publishing until `resume`. The occurrences during a pause are neither published nor counted.

        Those that were already due are kept: after the resume, `missed` decides which of them are published.
        """
        return (await call(self._core, v1.PauseScheduleRequest(name=name), v1.PauseScheduleResponse)).schedule

    async def resume(self, name: str) -> v1.Schedule:
        """Ends a pause."""
        return (await call(self._core, v1.ResumeScheduleRequest(name=name), v1.ResumeScheduleResponse)).schedule

    async def run(self, name: str) -> str:
        """Publishes the message once more, now, with the caller's permissions. Returns its message id."""
        return (await call(self._core, v1.RunScheduleRequest(name=name), v1.RunScheduleResponse)).message_id

    async def delete(self, name: str) -> None:
        """Deletes a schedule. Its published messages stay."""
        await self._core.delete_schedule(name)

    async def _put(self, request: v1.PutScheduleRequest) -> v1.Schedule:
        return (await call(self._core, request, v1.PutScheduleResponse)).schedule


class Schedules(_Wrapper[AsyncSchedules]):
    __doc__ = AsyncSchedules.__doc__
    put = _blocking(AsyncSchedules.put)
    create = _blocking(AsyncSchedules.create)
    preview = _blocking(AsyncSchedules.preview)
    get = _blocking(AsyncSchedules.get)
    list = _blocking(AsyncSchedules.list)
    pause = _blocking(AsyncSchedules.pause)
    resume = _blocking(AsyncSchedules.resume)
    run = _blocking(AsyncSchedules.run)
    delete = _blocking(AsyncSchedules.delete)


def definition(name: str, topic: str, data: object, settings: ScheduleSettings) -> v1.Schedule:
    check_keys("schedule setting", settings, ScheduleSettings)
    if (missed_limit := settings.get("missed_limit")) is not None:
        check_range("missed_limit", missed_limit, 1, _MISSED_LIMIT_MAX)
    if (interval := settings.get("interval")) is not None:
        check_range("interval", seconds(interval, "interval"), 1, _INTERVAL_SECONDS_MAX)
    attributes = settings.get("attributes", {})
    message = Message(
        data, attributes=attributes, ordering_key=settings.get("ordering_key", ""), priority=settings.get("priority", 0)
    )
    # With the caller's trace, each put would change the definition, and all occurrences would join that trace.
    wire = v1.Message(
        data=message.data, attributes=attributes, ordering_key=message.ordering_key, priority=message.priority
    )
    schedule = v1.Schedule(
        name=name,
        topic=topic,
        cron=settings.get("cron", ""),
        time_zone=_zone_name(settings.get("time_zone")),
        interval=None if interval is None else duration(interval),
        message=wire,
        missed=chosen("missed", settings.get("missed", "latest"), _POLICIES),
        missed_limit=missed_limit or 0,
        paused=settings.get("paused", False),
    )
    if (start := settings.get("start")) is not None:
        if not isinstance(start, datetime):
            raise TypeError(f"start is {start!r:.80}; it must be a datetime")
        schedule.start_time.FromDatetime(start.astimezone(UTC))
    return schedule


def _zone_name(zone: object) -> str:
    if zone is None or isinstance(zone, str):
        return zone or ""
    if zone is UTC:
        return "UTC"
    if isinstance(zone, ZoneInfo) and zone.key:
        return zone.key
    raise TypeError(f"time_zone is {zone!r:.80}; it must be a name such as 'Europe/Berlin', or a ZoneInfo with a key")
