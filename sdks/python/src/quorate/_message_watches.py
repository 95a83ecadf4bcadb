"""The `WatchMessages` stream that a client's waits for messages share."""

import asyncio
import contextvars
import itertools
import math
import time
from typing import Any

from . import v1
from ._cluster import Cluster
from ._connections import read, write
from ._credentials import log
from ._errors import QuorateError
from ._waiting import Backoff, Tasks

# The pause after a poll, and between a stream's failure and the next stream.
POLL_SECONDS = 1
# With the longest names, a request of this many changes stays below the node's limit of 256 KiB.
_CHANGES_MAX = 500


class WatchStream:
    """One call, with its watches."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._ids = itertools.count(1)
        self._ends: dict[int, asyncio.Future[v1.MessageStatus | None]] = {}
        self._unsent: dict[int, v1.MessageWatch] = {}
        self._removed: list[int] = []
        self._changed = asyncio.Event()
        self._tasks = Tasks()
        self._watches = 0
        self._failed_at = math.inf
        self.was_answered = False

    def is_spent(self) -> bool:
        """True if further watches need a new stream. A failed stream stays for a while, so that waits poll."""
        if self._failed_at == math.inf:
            return not self._watches
        return time.monotonic() - self._failed_at >= POLL_SECONDS

    async def watch(self, subscription: str, message_id: str) -> v1.MessageStatus | None:
        """Waits for a message's end. Returns `None` if the watch or the stream has failed."""
        if self._failed_at != math.inf:
            return None
        watch_id = next(self._ids)
        self._unsent[watch_id] = v1.MessageWatch(watch_id=watch_id, message_id=message_id, subscription=subscription)
        self._changed.set()
        end: asyncio.Future[v1.MessageStatus | None] = asyncio.get_running_loop().create_future()
        self._ends[watch_id] = end
        if not self._watches:
            # The stream outlasts this caller, so it must not keep the caller's context alive.
            contextvars.Context().run(self._tasks.spawn, self._run())

        self._watches += 1
        try:
            return await end
        finally:
            self._watches -= 1
            if self._ends.pop(watch_id, None) is not None and self._unsent.pop(watch_id, None) is None:
                self._removed.append(watch_id)
                self._changed.set()
            if not self._watches:
                self._tasks.abort()

    async def _run(self) -> None:
        backoff = Backoff(self._cluster.timeout)
        try:
            async with self._cluster.stream(v1.WatchMessagesRequest(), v1.WatchMessagesResponse, backoff) as call:
                self._tasks.spawn(self._send(call))
                while True:
                    response: v1.WatchMessagesResponse = await read(call)
                    self.was_answered = True
                    for result in response.results:
                        self._end(result.watch_id, result.status if result.HasField("status") else None)
        except QuorateError as error:
            log.debug("polling for the ends of messages after %s", error)
        finally:
            if self._watches:
                self._failed_at = time.monotonic()
            for watch_id in list(self._ends):
                self._end(watch_id, None)

    async def _send(self, call: Any) -> None:
        while True:
            while not (self._unsent or self._removed):
                self._changed.clear()
                await self._changed.wait()

            added = [self._unsent.pop(it) for it in list(itertools.islice(self._unsent, _CHANGES_MAX))]
            removed = self._removed[:_CHANGES_MAX]
            del self._removed[:_CHANGES_MAX]
            await write(call, v1.WatchMessagesRequest(add=added, remove=removed))

    def _end(self, watch_id: int, status: v1.MessageStatus | None) -> None:
        end = self._ends.pop(watch_id, None)
        if end is not None and not end.done():
            end.set_result(status)
