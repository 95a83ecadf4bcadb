"""Event streams: the messages of one ordering key in a keyed topic."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import ClassVar, Protocol

from . import v1
from ._admin import AsyncTopics, Retention, request_id
from ._cluster import Cluster
from ._credentials import log
from ._envelope import Opener, Sealer
from ._errors import QuorateError, error_for
from ._message import Message, ReceivedMessage, as_message, sealed, to_wire
from ._round_trip import check_round_trip, doubt_about
from ._tracing import call_span

# Snapshots may expire, because the events give the state too.
_SNAPSHOT_SECONDS = 7 * 86_400


class Aggregate(Protocol):
    """A state that a stream's events give: a dataclass or Pydantic model whose fields all have defaults.

    `SCHEMA` names the state and its revision, such as "account/1". Snapshots with another name are ignored, so change
    it when `apply` or the fields change.
    """

    SCHEMA: ClassVar[str]

    def apply(self, event: ReceivedMessage, /) -> None:
        """Applies the next event."""


class AsyncStreams:
    """The event streams of a keyed topic. From `client.streams`.

    A stream's version is the message id of its last event, or "none".
    """

    def __init__(self, cluster: Cluster, topic: str, sealer: Sealer | None, opener: Opener | None) -> None:
        self._cluster, self._topic, self._sealer, self._opener = cluster, topic, sealer, opener

    async def append(self, key: str, *events: object, expected: str) -> str:
        """Appends events, all or none, and returns the new version. Each is data or a `Message`.

        `expected` is a version, "none" for a new stream, or "any". `VERSION_MISMATCH`: another writer came first.
        """
        with call_span("send", self._topic):
            request = v1.AppendToStreamRequest(
                topic=self._topic,
                key=key,
                expected_version=expected,
                events=[to_wire(await sealed(as_message(event, {}), self._topic, self._sealer)) for event in events],
                request_id=request_id(),
                # Without the flag, a node of 0.5.0 can accept a delay beyond the retention, and lose the message.
                refuse_long_delays=True,
            )
            try:
                return (await self._cluster.call(request, v1.AppendToStreamResponse, prefer=self._leader(key))).version
            except QuorateError as error:
                # The broker would have recognised a lost attempt that succeeded, and none can succeed any more.
                error.maybe_executed &= error.reason != "VERSION_MISMATCH"
                raise

    async def read(self, key: str, *, after: str = "none") -> tuple[Sequence[ReceivedMessage], str]:
        """Returns the events after a version, and the stream's version.

        `OFFSET_OUT_OF_RANGE`: retention may have removed events after `after`. With "none", it returns what is left.
        """
        events: list[ReceivedMessage] = []
        return events, await self._visit(key, after, events.append, may_lack_start=after == "none")

    async def last(self, key: str) -> tuple[ReceivedMessage | None, str]:
        """Returns the newest event, if there is one, and the stream's version."""
        page = await self._page(key, "", last=True)
        return await self._event(page.events[0]) if page.events else None, page.version

    async def load[A: Aggregate](self, key: str, kind: type[A]) -> tuple[A, str]:
        """Returns an `Aggregate`, from its newest snapshot and the later events, and the stream's version.

        `OFFSET_OUT_OF_RANGE`: retention may have removed events that the state needs.
        """
        if snapshot := await self._newest_snapshot(key, kind):
            state, version = snapshot
            try:
                return state, await self._visit(key, version, state.apply)
            except QuorateError as error:
                # Otherwise the snapshot belongs to a deleted topic with the same name.
                if error.reason != "VERSION_NOT_FOUND":
                    raise
        state = kind()
        return state, await self._visit(key, "none", state.apply)

    async def snapshot(self, key: str, version: str, state: Aggregate) -> None:
        """Stores the state that a stream has at `version`. Creates the topic `TOPIC.snapshots` if it is missing.

        A state that wouldn't load as it is, such as with an attribute that JSON leaves out, is skipped, and `load`
        reads the events instead. A client logs that once for each class.
        """
        message = _snapshot_message(version, state)
        if (doubt := doubt_about(state, message.data)) is None:
            await self._store_snapshot(key, message)
        elif type(state) not in self._cluster.doubtful_states:
            self._cluster.doubtful_states.add(type(state))
            text = "snapshots of %s in %s are skipped if they wouldn't load as they were saved: %s"
            log.warning(text, type(state).__name__, self._topic, doubt)

    async def snapshot_checked(self, key: str, version: str, state: Aggregate) -> None:
        """Like `snapshot`, but raises `ValueError` if the state wouldn't load as it is."""
        message = _snapshot_message(version, state)
        check_round_trip(state, message.data)
        await self._store_snapshot(key, message)

    async def delete(self, key: str, *, expected: str = "any") -> int:
        """Deletes a stream's events and snapshots, and returns the number of events. The stream keeps its version."""
        await self._cluster.refresh()
        snapshots = self._snapshots()
        if snapshots._topic in self._cluster.topics:
            # Snapshots go first, so that none outlives its events.
            try:
                await snapshots._delete(key, "any")
            except QuorateError as error:
                if not error.reason.startswith("TOPIC_NOT_"):
                    raise
        return await self._delete(key, expected)

    async def _delete(self, key: str, expected: str) -> int:
        request = v1.DeleteStreamRequest(topic=self._topic, key=key, expected_version=expected)
        # Without an expected version, a repetition would also delete events that were appended since.
        reply = await self._cluster.call(request, v1.DeleteStreamResponse, idempotent=expected not in ("any", ""))
        return reply.deleted

    def _snapshots(self) -> AsyncStreams:
        return AsyncStreams(self._cluster, f"{self._topic}.snapshots", self._sealer, self._opener)

    async def _store_snapshot(self, key: str, message: Message) -> None:
        snapshots = self._snapshots()
        if snapshots._topic not in self._cluster.topics:
            count, retention = len((await self._cluster.topic(self._topic)).partitions), Retention(_SNAPSHOT_SECONDS)
            topics = AsyncTopics(self._cluster)
            await topics.create(snapshots._topic, keyed=True, if_missing=True, partitions=count, retention=retention)
            await self._cluster.refresh()
        await snapshots.append(key, message, expected="any")

    async def _newest_snapshot[A: Aggregate](self, key: str, kind: type[A]) -> tuple[A, str] | None:
        # The map is checked locally. A request for a missing topic would involve the metadata group in every load.
        await self._cluster.topic(self._topic)
        snapshots = self._snapshots()
        if snapshots._topic not in self._cluster.topics:
            return None
        try:
            newest, _ = await snapshots.last(key)
        except QuorateError as error:
            if error.reason.startswith(("ENVELOPE_", "TOPIC_NOT_")):
                return None
            raise
        with suppress(KeyError, ValueError):
            if newest and newest.attributes["schema"] == kind.SCHEMA:
                return newest.json(kind), newest.attributes["version"]
        return None

    async def _visit(
        self, key: str, after: str, each: Callable[[ReceivedMessage], None], *, may_lack_start: bool = False
    ) -> str:
        while True:
            page = await self._page(key, after, last=False)
            if page.trimmed and not (may_lack_start and after == "none"):
                raise error_for("OFFSET_OUT_OF_RANGE", f"retention may have removed events of {key!r} after {after}")
            for wire in page.events:
                each(await self._event(wire))
            after = page.version
            if not page.more:
                return after

    async def _event(self, wire: v1.ReceivedMessage) -> ReceivedMessage:
        event = ReceivedMessage(wire)
        if self._opener:
            await event._open(self._opener)
        if event.envelope_error:
            raise event.envelope_error
        return event

    async def _page(self, key: str, after: str, *, last: bool) -> v1.ReadStreamResponse:
        request = v1.ReadStreamRequest(topic=self._topic, key=key, after=after, last=last)
        return await self._cluster.call(request, v1.ReadStreamResponse, prefer=self._leader(key))

    def _leader(self, key: str) -> str | None:
        return self._cluster.leader_of_key(self._topic, key)


def _snapshot_message(version: str, state: Aggregate) -> Message:
    return Message(state, attributes={"version": version, "schema": state.SCHEMA})
