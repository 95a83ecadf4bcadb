"""Threads for blocking functions.

`ThreadPoolExecutor` refuses work once the main thread has ended, and its threads keep the process from exiting.
"""

import asyncio
import contextvars
import functools
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any


class NoThreadError(RuntimeError):
    """A function wasn't called, because the process can't start a thread."""


class DaemonThreads:
    """A pool that grows up to `size` threads. One thread submits to it and closes it."""

    def __init__(self, size: int) -> None:
        self._size, self._started = size, 0
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], object]] | None] = SimpleQueue()
        self._unfinished: set[Future[Any]] = set()

    def submit[T](self, function: Callable[[], T]) -> Future[T]:
        if self._started <= len(self._unfinished) and self._started < self._size:
            try:
                threading.Thread(target=self._work, name=f"quorate_{self._started}", daemon=True).start()
                self._started += 1
            except RuntimeError as error:
                if not self._started:
                    raise NoThreadError(f"a blocking function needs a thread: {error}") from error
        future: Future[T] = Future()
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        self._calls.put((future, function))
        return future

    def close(self) -> None:
        """Ends the threads after the submitted calls, without waiting."""
        for _ in range(self._started):
            self._calls.put(None)
        self._started = 0

    def _work(self) -> None:
        while call := self._calls.get():
            _run(*call)
            del call


def _run(future: Future[Any], function: Callable[[], object]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001 - the future's owner gets it
            future.set_exception(error)


async def to_thread[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, but also works after the main thread has ended."""
    call = functools.partial(contextvars.copy_context().run, lambda: function(*args, **kwargs))
    try:
        result = asyncio.get_running_loop().run_in_executor(None, call)
    except RuntimeError as error:
        # After any other error, the executor has queued the call.
        if "after" not in str(error) or "shutdown" not in str(error):
            raise
        pool = DaemonThreads(1)
        result = asyncio.wrap_future(pool.submit(call))
        pool.close()
    return await result
