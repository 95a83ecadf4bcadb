"""The entries of a key-value store, and the watch that follows their changes across failovers."""

from dataclasses import dataclass
from datetime import datetime
from typing import Self

from . import _core
from ._message import Payload
from ._sync import _blocking, _Context


class Entry(Payload):
    """A key of a store with its value, which is in `data`, `text` or `json()`.

    Attributes:
        key: Text of 1 to 1,024 bytes.
        revision: The id of the message that set the value. A compare-and-set takes it as `expected`.
        update_time: When the value was set.
    """

    __match_args__ = ("key",)

    def __init__(self, key: str, value: bytes, revision: str, update_time: datetime) -> None:
        super().__init__(value, {})
        self.key, self.revision, self.update_time = key, revision, update_time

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

    def __init__(self, changes: _core.Changes[_core.Change]) -> None:
        self._changes = changes

    async def start(self) -> None:
        """Starts to fetch. The watch gets every change made after this returns. Iteration and `with` call this."""
        await self._changes.start()

    async def close(self) -> None:
        """Stops fetching, and ends the iteration."""
        self._changes.close()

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
        if item := await self._changes.next():
            return _change_of(item)
        raise StopAsyncIteration


class Watch(_Context[AsyncWatch]):
    __doc__ = AsyncWatch.__doc__
    start = _blocking(AsyncWatch.start)
    close = _blocking(AsyncWatch.close)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if item := self._inner._changes.next().wait():
            return _change_of(item)
        raise StopIteration


def _change_of(item: _core.Change) -> Change:
    if isinstance(item, str):
        return CaughtUp() if item == "caught_up" else Reset()
    return Deleted(*item) if len(item) == 1 else Entry(*item)
