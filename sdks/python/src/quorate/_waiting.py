"""Pauses between retries, time limits, and background tasks."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from ._credentials import log
from ._errors import QuorateError

# An outage is logged once it has outlasted an election, and then at intervals.
OUTAGE_SECONDS = 3
_OUTAGE_LOG_INTERVAL_SECONDS = 30
# A full queue often stays full until the deadline. A last attempt with less time than this could time out, which would
# turn a certain refusal into an unknown outcome.
_FULL_QUEUE_ATTEMPT_SECONDS = 0.25


class Backoff:
    """The pauses between the attempts of one request or stream, until a deadline. A `subject` logs its outages."""

    def __init__(self, timeout: float, subject: str = "") -> None:
        self.timeout, self.subject = timeout, subject
        self.reset()

    def reset(self) -> None:
        self._began = time.monotonic()
        self._log_at = self._began + OUTAGE_SECONDS
        self.deadline = self._began + self.timeout
        self.failures = 0

    def remaining(self) -> float:
        return max(self.deadline - time.monotonic(), 0)

    async def wait(self, error: QuorateError) -> None:
        """Sleeps until the next attempt. Raises the error if there is to be none."""
        own = min(0.02 * 2 ** min(self.failures, 5), 0.5)
        pause = max(own, error.retry_after) + own * random.random()
        reserve = _FULL_QUEUE_ATTEMPT_SECONDS if error.reason == "QUEUE_FULL" else 0
        if not error.retryable or pause + reserve >= self.remaining():
            raise error
        self.failures += 1
        if self.subject and (now := time.monotonic()) >= self._log_at:
            self._log_at = now + _OUTAGE_LOG_INTERVAL_SECONDS
            log.warning("%s has been reconnecting for %.0f s: %s", self.subject, now - self._began, error)
        log.debug("retrying in %.2f s after %s", pause, error)
        await asyncio.sleep(pause)


# A time limit ends this much later than the calls within it, whose errors say more.
GRACE_SECONDS = 0.2


@asynccontextmanager
async def time_limit(seconds: float, activity: str) -> AsyncIterator[None]:
    """Limits a step that changes nothing for the caller, so its `DEADLINE_EXCEEDED` isn't `maybe_executed`."""
    limit = asyncio.timeout(seconds + GRACE_SECONDS)
    try:
        async with limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
        raise QuorateError("DEADLINE_EXCEEDED", f"{activity} took over {seconds:.3g} s", retryable=True) from None


class Tasks:
    """Background tasks of one owner. The event loop itself keeps only weak references to tasks."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._tasks)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def wait(self, timeout: float | None = None) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout)

    def abort(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def cancel(self, timeout: float | None = None) -> None:
        self.abort()
        await self.wait(timeout)


def is_cancelling() -> bool:
    """Returns true if the current task was cancelled, as opposed to something that it awaited."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
