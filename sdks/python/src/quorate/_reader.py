"""The reader: a topic's log, without state on the broker."""

from collections.abc import Iterable, Mapping
from typing import Self
lazy import asyncio

from . import _core
from ._errors import check_number
from ._message import ReceivedMessage, Start, start_of
from ._sync import _blocking, _Context


class AsyncReader:
    """Iterates over a topic's messages, in order within each partition. From `client.reader`.

    After a failover it resumes without a gap or a repeat. It stops fetching when it is closed or dropped.
    """

    def __init__(
        self,
        client: _core.Client,
        topic: str,
        start: Start,
        positions: Mapping[int, int],
        partitions: Iterable[int] | None,
        filter: str,
        stop_at_end: bool,
        reconnect_timeout: float,
        opener: _core.Opener | None,
        zone: str | None,
    ) -> None:
        check_number("reconnect_timeout", reconnect_timeout)
        settings = {
            "topic": topic,
            "start": start_of(start),
            "partitions": None if partitions is None else list(partitions),
            "filter": filter,
            "stop_at_end": bool(stop_at_end),
            "reconnect_timeout": reconnect_timeout,
            "zone": zone or None,
        }
        # JSON turns the partitions of stored positions into strings.
        offsets = {int(partition): offset for partition, offset in positions.items()}
        self._core = _core.Reader(client, settings, offsets, opener)

    @property
    def positions(self) -> dict[int, int]:
        """The next offset of each partition. To resume, give it to a new reader with the same `start`."""
        return self._core.positions

    async def start(self) -> None:
        """Fixes what "latest" and the end of the log are, and starts to fetch. Iteration and `with` call this."""
        await self._core.start()

    async def close(self) -> None:
        """Stops fetching, and ends the iteration."""
        self._core.close()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ReceivedMessage:
        while not (message := self._core.take()):
            # A reader that never has to wait must still let the loop's other tasks run.
            await asyncio.sleep(0)
            if not await self._core.fill():
                raise StopAsyncIteration
        return ReceivedMessage(message)


class Reader(_Context[AsyncReader]):
    __doc__ = AsyncReader.__doc__
    start = _blocking(AsyncReader.start)
    close = _blocking(AsyncReader.close)

    @property
    def positions(self) -> dict[int, int]:
        """The next offset of each partition. To resume, give it to a new reader with the same `start`."""
        return self._inner.positions

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ReceivedMessage:
        core = self._inner._core
        while not (message := core.take()):
            if not core.fill().wait():
                raise StopIteration
        return ReceivedMessage(message)
