"""Calls the application's handlers."""

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from ._threads import DaemonThreads

# The message with which a task is cancelled at its handler's time limit. Such a task ends only with its thread.
TIME_LIMIT = "the handler has reached its time limit"

# The tasks whose handlers are running in a thread.
_thread_waiters: set[object] = set()


def waits_for_thread(task: asyncio.Task[None] | None) -> bool:
    return task in _thread_waiters


class Handler:
    """Runs a coroutine function on the event loop, and any other function in a thread."""

    def __init__(self, function: Callable[..., object], concurrency: int) -> None:
        self._function = function
        self._threads = None if inspect.iscoroutinefunction(function) else DaemonThreads(concurrency)

    async def __call__(self, *arguments: object) -> Any:
        try:
            if self._threads is None:
                coroutine: Any = self._function(*arguments)
                return await coroutine
            result = await self._await_thread(self._threads, arguments)
            # A lambda may return a coroutine.
            return await result if inspect.isawaitable(result) else result
        except Exception, asyncio.CancelledError, GeneratorExit:
            raise
        except BaseException as error:
            # Only in the main thread do these end the program. Elsewhere they would end just the event loop.
            is_exit = isinstance(error, SystemExit | KeyboardInterrupt)
            if is_exit and threading.current_thread() is threading.main_thread():
                raise
            raise RuntimeError(f"the handler raised {error!r}") from error

    def close(self) -> None:
        if self._threads:
            self._threads.close()

    async def _await_thread(self, threads: DaemonThreads, arguments: tuple[object, ...]) -> object:
        context = contextvars.copy_context()
        call = threads.submit(lambda: context.run(self._in_thread, arguments))
        _thread_waiters.add(task := asyncio.current_task())
        try:
            return await asyncio.wrap_future(call)
        except asyncio.CancelledError as cancelled:
            if cancelled.args == (TIME_LIMIT,) and not call.cancel():
                with suppress(Exception):
                    await asyncio.wrap_future(call)
            raise
        finally:
            _thread_waiters.discard(task)

    def _in_thread(self, arguments: tuple[object, ...]) -> object:
        try:
            return self._function(*arguments)
        except (StopIteration, GeneratorExit, SystemExit, KeyboardInterrupt) as error:
            # A future can't hold StopIteration, and the others would end the task or the event loop.
            raise RuntimeError(f"the handler raised {error!r}") from error


async def limited(work: Awaitable[Any], seconds: float | None) -> Any:
    limit = asyncio.timeout(seconds)
    try:
        async with limit:
            return await work
    except TimeoutError:
        if limit.expired():
            raise TimeoutError(f"not done within {seconds:.3g} s") from None
        raise
