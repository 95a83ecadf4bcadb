"""Event streams: the messages of one ordering key in a keyed topic."""

from collections.abc import Sequence
from contextlib import suppress
from typing import ClassVar, Protocol

from . import _core
from ._errors import QuorateError, logger
from ._message import Message, ReceivedMessage, as_message
from ._payload import from_json
from ._sync import _blocking, _Wrapper, wait
from ._tracing import call_span
lazy from ._round_trip import check_round_trip, doubt_about

_doubtful_states: set[type] = set()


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

    def __init__(
        self, core: _core.Client, topic: str, sealer: _core.Sealer | None, opener: _core.Opener | None
    ) -> None:
        if (sealer is None) != (opener is None):
            raise ValueError("the keyring of streams needs both a Sealer and an Opener")
        self._topic = topic
        self._core = _core.Streams(core, topic, (sealer, opener) if sealer and opener else None)

    async def append(self, key: str, *events: object, expected: str) -> str:
        """Appends events, all or none, and returns the new version. Each is data or a `Message`.

        `expected` is a version, "none" for a new stream, or "any". `VERSION_MISMATCH`: another writer came first.
        """
        with call_span("send", self._topic):
            return await self._core.append(key, expected, [as_message(event, {}) for event in events])

    async def read(self, key: str, *, after: str = "none") -> tuple[Sequence[ReceivedMessage], str]:
        """Returns the events after a version, and the stream's version.

        `OFFSET_OUT_OF_RANGE`: retention may have removed events after `after`. With "none", it returns what is left.
        """
        events, version = await self._core.read(key, after)
        return [ReceivedMessage(event) for event in events], version

    async def last(self, key: str) -> tuple[ReceivedMessage | None, str]:
        """Returns the newest event, if there is one, and the stream's version."""
        event, version = await self._core.last(key)
        return ReceivedMessage(event) if event else None, version

    async def load[A: Aggregate](self, key: str, kind: type[A]) -> tuple[A, str]:
        """Returns an `Aggregate`, from its newest snapshot and the later events, and the stream's version.

        `OFFSET_OUT_OF_RANGE`: retention may have removed events that the state needs.
        """
        if snapshot := await self._newest_snapshot(key, kind):
            try:
                return await self._fold(key, *snapshot)
            except QuorateError as error:
                # Otherwise the snapshot belongs to a deleted topic with the same name.
                if error.reason != "VERSION_NOT_FOUND":
                    raise
        return await self._fold(key, kind(), "none")

    async def snapshot(self, key: str, version: str, state: Aggregate) -> None:
        """Stores the state that a stream has at `version`. Creates the topic `TOPIC.snapshots` if it is missing.

        A state that wouldn't load as it is, such as with an attribute that JSON leaves out, is skipped, and `load`
        reads the events instead. That is logged once for each class.
        """
        message = Message(state)
        if (doubt := doubt_about(state, message.data)) is None:
            await self._core.store_snapshot(key, version, state.SCHEMA, message)
        elif type(state) not in _doubtful_states:
            _doubtful_states.add(type(state))
            text = "snapshots of %s in %s are skipped if they wouldn't load as they were saved: %s"
            logger().warning(text, type(state).__name__, self._topic, doubt)

    async def snapshot_checked(self, key: str, version: str, state: Aggregate) -> None:
        """Like `snapshot`, but raises `ValueError` if the state wouldn't load as it is."""
        message = Message(state)
        check_round_trip(state, message.data)
        await self._core.store_snapshot(key, version, state.SCHEMA, message)

    async def delete(self, key: str, *, expected: str = "any") -> int:
        """Deletes a stream's events and snapshots, and returns the number of events. The stream keeps its version."""
        return await self._core.delete(key, expected)

    async def _newest_snapshot[A: Aggregate](self, key: str, kind: type[A]) -> tuple[A, str] | None:
        if newest := await self._core.newest_snapshot(key, getattr(kind, "SCHEMA", "")):
            data, version = newest
            with suppress(KeyError, ValueError):
                return from_json(data, kind), version
        return None

    async def _fold[A: Aggregate](self, key: str, state: A, version: str) -> tuple[A, str]:
        has_more = True
        while has_more:
            events, version, has_more = await self._core.read_page(key, version)
            for event in events:
                state.apply(ReceivedMessage(event))
        return state, version


class Streams(_Wrapper[AsyncStreams]):
    __doc__ = AsyncStreams.__doc__
    append = _blocking(AsyncStreams.append)
    read = _blocking(AsyncStreams.read)
    last = _blocking(AsyncStreams.last)
    snapshot = _blocking(AsyncStreams.snapshot)
    snapshot_checked = _blocking(AsyncStreams.snapshot_checked)
    delete = _blocking(AsyncStreams.delete)

    def load[A: Aggregate](self, key: str, kind: type[A]) -> tuple[A, str]:
        """Returns an `Aggregate` and the stream's version; see `AsyncStreams.load`."""
        return wait(self._inner.load(key, kind))
