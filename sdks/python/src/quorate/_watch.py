"""The entries of a key-value store, and the watch that follows their changes across failovers."""

import asyncio
import copy
import math
import weakref
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Self

from . import v1
from ._cluster import Cluster
from ._connections import UnreadTimer, read
from ._errors import QuorateError, check_range
from ._message import Payload
from ._waiting import Backoff, Tasks


class Entry(Payload):
    """A key of a store with its value, which is in `data`, `text` or `json()`.

    Attributes:
        key: Text of 1 to 1,024 bytes.
        revision: The id of the message that set the value. A compare-and-set takes it as `expected`.
        update_time: When the value was set.
    """

    __match_args__ = ("key",)

    def __init__(self, wire: v1.KeyValue) -> None:
        super().__init__(wire.value, {})
        self.key: str = wire.key
        self.revision: str = wire.revision
        self.update_time: datetime = wire.update_time.ToDatetime(UTC)

    def __repr__(self) -> str:
        return f"Entry({self.key!r}, {self._data[:80]!r}, revision={self.revision!r})"


@dataclass(frozen=True)
class Deleted:
    """In a watch: this key was deleted."""

    key: str


@dataclass(frozen=True)
class CaughtUp:
    """In a watch: all changes that were confirmed before its start, or before the last `Reset`, have been delivered."""


@dataclass(frozen=True)
class Reset:
    """The watch may have missed a deletion, or the store was restored. Drop its data: all watched keys come again."""


Change = Entry | Deleted | CaughtUp | Reset
"""An item of a watch. An `Entry` means that its key was put."""


class AsyncWatch:
    """Iterates over a store's changes: those that compaction has left, `CaughtUp`, and new ones. From `store.watch`.

    Each item is an `Entry`, `Deleted`, `CaughtUp` or `Reset`. The changes of one key are in order. After a failover it
    resumes without a repeat. Only a compaction skips changes: those that a later one has replaced. It stops fetching
    when it is closed or dropped.
    """

    def __init__(self, follower: Follower) -> None:
        self._follower, self._cluster = follower, follower.cluster
        weakref.finalize(self, follower.abandon).atexit = False

    async def start(self) -> None:
        """Starts to fetch. The watch gets every change made after this returns. Iteration and `with` call this."""
        await self._follower.start()

    async def close(self) -> None:
        """Stops fetching, and ends the iteration."""
        if not self._cluster.is_inherited():
            await self._follower.close()

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        return await self._follower.next()


class Follower:
    """A watch's stream and buffer. Its task doesn't refer to the watch, so that dropping the watch can end it."""

    def __init__(self, cluster: Cluster, request: v1.WatchValuesRequest, reconnect_timeout: float) -> None:
        check_range("reconnect_timeout", reconnect_timeout, 0, math.inf)
        self.cluster, self._request, self._reconnect_timeout = cluster, request, reconnect_timeout
        # By partition, the position after the buffered changes.
        self._positions: dict[int, v1.WatchPosition] = {}
        self._buffer: deque[Change] = deque()
        self._changed = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._error: Exception | None = None
        self._has_begun = self._is_caught_up = self._closed = False
        self._tasks = Tasks()

    async def start(self) -> None:
        self.cluster.refuse_inherited()
        if self._loop is None and not self._closed:
            self._loop = asyncio.get_running_loop()
            self._tasks.spawn(self._follow()).add_done_callback(lambda _: self._changed.set())
        while self._tasks and not self._has_begun:
            await self._await_change()
        if self._error and not self._has_begun:
            raise copy.copy(self._error)

    async def next(self) -> Change:
        await self.start()
        while not self._closed and not self._buffer and self._tasks:
            await self._await_change()
        if self._closed or not self._buffer:
            # A stored error's traceback would refer to the watch, and keep it alive.
            raise copy.copy(self._error) or StopAsyncIteration
        if len(self._buffer) == 1:
            self._changed.set()
        return self._buffer.popleft()

    async def close(self) -> None:
        self._stop()
        await self._tasks.wait()

    def abandon(self) -> None:
        """Stops a watch that was garbage-collected. Any thread may call this."""
        if self._loop and self.cluster.is_open():
            with suppress(RuntimeError):  # The event loop is closed.
                self._loop.call_soon_threadsafe(self._stop)

    def _stop(self) -> None:
        self._closed = True
        self._changed.set()
        self._tasks.abort()

    async def _await_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _follow(self) -> None:
        backoff = Backoff(self._reconnect_timeout, f"watch of {self._request.store}")
        try:
            while True:
                request = copy.copy(self._request)
                request.positions.extend(self._positions.values())
                try:
                    async with self.cluster.stream(request, v1.WatchValuesResponse, backoff) as call:
                        await call.done_writing()
                        await self._receive(call, backoff)
                except QuorateError as error:
                    is_behind = error.reason in ("COMPACTED_PAST", "OFFSET_OUT_OF_RANGE")
                    if is_behind and self._positions:
                        self._reset()
                    await backoff.wait(replace(error, retryable=True) if is_behind else error)
        except Exception as error:  # noqa: BLE001 - the iteration raises it
            self._error = error

    def _reset(self) -> None:
        self._positions.clear()
        self._request.only_new = self._is_caught_up = False
        self._buffer.append(Reset())
        self._changed.set()

    async def _receive(self, call: Any, backoff: Backoff) -> None:
        """Returns once a slow application needs a new stream."""
        unread = UnreadTimer(call)
        while not unread.has_cancelled:
            response: v1.WatchValuesResponse = await read(call)
            if self._buffer:
                with unread:
                    while self._buffer:
                        await self._await_change()
                # The application's pause is no part of an outage.
                backoff.reset()
            # A call that only begins is no progress: it may fail in the same way each time.
            if response.changes or response.caught_up:
                backoff.reset()
            self._positions.update((position.partition, position) for position in response.positions)
            self._buffer.extend(Deleted(wire.key) if wire.deleted else Entry(wire) for wire in response.changes)
            if response.caught_up and not self._is_caught_up:
                self._is_caught_up = True
                self._buffer.append(CaughtUp())
            self._has_begun = True
            self._changed.set()
