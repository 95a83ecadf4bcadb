"""Calls the application's handlers. The core decides what runs when, and puts each call into a queue."""

import contextvars
import itertools
import os
import threading
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping
from contextlib import suppress
from typing import Any
lazy import asyncio
lazy import concurrent.futures
lazy import inspect

from . import _core
from ._errors import PermanentError, RetryAfter, check_range, describe, logger
from ._tracing import process_span

_ERROR_BYTES_MAX = 1024
# How long closing waits for cancelled coroutines.
_CANCEL_SECONDS = 5

# The event loop for the coroutines of blocking clients, by process id, because a forked child inherits no thread.
_loops: dict[int, asyncio.AbstractEventLoop] = {}

type Prepare = Callable[[Any], tuple[str, Mapping[str, str], tuple[object, ...]]]


def check_limits(
    concurrency: int, timeout: float | None = None, spare_slots: int = 0, isolation_timeout: float | None = None
) -> None:
    check_range("concurrency", concurrency, 1, 10_000)
    check_range("spare_slots", spare_slots, 0, 10_000)
    if isolation_timeout is not None:
        check_range("isolation_timeout", isolation_timeout, 0, 86_400)
    if timeout is not None:
        check_range("timeout", timeout, 0.001, 7 * 86_400)


class Handler:
    """Runs a coroutine function on an event loop, and any other function in up to `threads` threads.

    `prepare` turns the core's argument into the destination and the attributes of a span, and the function's arguments.
    `encode` turns the function's result into what the core expects. `stop` ends the source of the calls, once their
    event loop has ended. If a message has the attribute `label_attribute`, that names its task in logs and spans.
    """

    def __init__(
        self,
        client: _core.Client,
        function: Callable[..., object],
        threads: int,
        name: str,
        prepare: Prepare,
        encode: Callable[[Any], object] | None = None,
        stop: Callable[[], None] = lambda: None,
        label_attribute: str = "",
    ) -> None:
        self._function, self._name, self._prepare, self._encode = function, name, prepare, encode
        self._stop, self._label_attribute = stop, label_attribute
        self._context = contextvars.copy_context()
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._threads, self._threads_max = 0, threads
        # It has an item for each thread without a call. Unlike a number, a list can be changed without the lock.
        self._idle: list[None] = []
        self._loop = None if client.blocking else asyncio.get_running_loop()
        self._is_blocking = client.blocking
        self._dispatcher: concurrent.futures.Future[None] | None = None
        self._tasks: dict[int, asyncio.Task[Any]] = {}
        self._is_coroutine = inspect.iscoroutinefunction(function)
        self.core = _core.Handler(self._is_coroutine)
        if self._is_coroutine:
            self._serving_loop()
        else:
            self._add_thread()

    async def close(self) -> None:
        """Cancels the coroutines that still run. Each thread ends after its call."""
        if self._pid != os.getpid():
            return
        self.core.close()
        if self._dispatcher and self._is_blocking:
            concurrent.futures.wait([self._dispatcher], _CANCEL_SECONDS + 1)
        elif self._dispatcher:
            ended = asyncio.wrap_future(self._dispatcher)
            ended.add_done_callback(_retrieve_exit)
            await asyncio.wait([ended])

    def _add_thread(self) -> None:
        with self._lock:
            if self._threads < self._threads_max:
                threading.Thread(target=self._work, name=f"quorate_{self._threads}", daemon=True).start()
                self._threads += 1

    def _work(self) -> None:
        self._idle.append(None)
        while invocation := self.core.take():
            self._idle.pop()
            if not self._idle and self._threads < self._threads_max:
                # If the process can't start a further thread, the present ones do all the work.
                with suppress(RuntimeError):
                    self._add_thread()
            context, call = self._context.copy(), self._call(invocation)
            try:
                context.run(call.send, None)
            except StopIteration:
                pass
            else:
                self._move_to_loop(call, context)
            del invocation, context, call
            self._idle.append(None)

    def _move_to_loop(self, call: Coroutine[Any, Any, None], context: contextvars.Context) -> None:
        try:
            loop = self._serving_loop()
            loop.call_soon_threadsafe(lambda: loop.create_task(call, context=context))
        except RuntimeError as error:
            with suppress(StopIteration):
                context.run(call.throw, error)

    async def _call(self, invocation: _core.Invocation) -> None:
        """In a thread, it ends in its first step, unless the function returns an awaitable, as a lambda may."""
        label = None
        try:
            if (argument := invocation.start()) is None:
                return
            destination, attributes, arguments = self._prepare(argument)
            label = attributes.get(self._label_attribute) if self._label_attribute else None
            with process_span(destination, attributes, invocation, label):
                result = self._function(*arguments)
                if result is not None and inspect.isawaitable(result):
                    result = await self._on_loop(invocation, result)
                output = self._encode(result) if self._encode else None
            invocation.succeed(output)
        except BaseException as error:
            attempt = invocation.attempt()
            is_permanent = isinstance(error, PermanentError)
            delay = error.delay if isinstance(error, RetryAfter) else None
            is_awaited = invocation.fail(describe(error, _ERROR_BYTES_MAX), is_permanent, delay)
            # Only in the main thread do these end the program. Elsewhere they would end just the thread or the loop.
            is_exit = isinstance(error, SystemExit | KeyboardInterrupt)
            if is_exit and threading.current_thread() is threading.main_thread():
                raise
            if is_awaited or isinstance(error, Exception):
                self._log_failure(f"task {label}" if label else self._name, error, attempt, is_awaited)

    def _log_failure(self, name: str, error: BaseException, attempt: _core.Attempt | None, is_awaited: bool) -> None:
        """Logs the end of a message's attempts as an error, so that error trackers report it."""
        if attempt is None:
            logger().warning("handler of %s failed", name, exc_info=error)
            return
        _, _, message_id, number, attempts_left = attempt
        # The core has already logged the failure of an attempt that it no longer awaits.
        if is_awaited and (attempts_left == 0 or isinstance(error, PermanentError)):
            text, log = "handler of %s failed: message %s, attempt %d, the last", logger().error
        else:
            text, log = "handler of %s failed: message %s, attempt %d", logger().warning
        log(text, name, message_id, number, exc_info=error)

    async def _on_loop(self, invocation: _core.Invocation, result: Awaitable[object]) -> object:
        if not self._is_coroutine:
            await _leave_thread()
        task = asyncio.current_task()
        assert task
        self._tasks[invocation.id] = task
        try:
            if not invocation.enter_loop():
                task.cancel()
            return await result
        except SystemExit, KeyboardInterrupt:
            task.add_done_callback(_retrieve_exit)
            raise
        finally:
            del self._tasks[invocation.id]

    def _serving_loop(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            self._loop = self._loop or _shared_loop()
            if not self._dispatcher:
                self._dispatcher = asyncio.run_coroutine_threadsafe(self._dispatch(), self._loop)
                # A task that is cancelled before its first step runs no `finally`.
                self._dispatcher.add_done_callback(self._end)
            return self._loop

    def _end(self, *_: object) -> None:
        self._stop()
        self.core.close()

    async def _dispatch(self) -> None:
        """Starts and cancels the tasks of the calls."""
        loop = asyncio.get_running_loop()
        try:
            while events := await self.core.events():
                count, cancelled = events
                for id in cancelled:
                    if task := self._tasks.get(id):
                        task.cancel()
                for invocation in itertools.islice(iter(self.core.take, None), count):
                    # A task that ends in its first step then never passes through the loop.
                    loop.create_task(self._call(invocation), context=self._context.copy(), eager_start=True)
                # The next events may be there at once, and other tasks must get their turn.
                await asyncio.sleep(0)
        finally:
            self._end()
        # The tasks that were just created register themselves in their first step.
        await asyncio.sleep(0)
        if tasks := list(self._tasks.values()):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=_CANCEL_SECONDS)


def _retrieve_exit(future: asyncio.Future[Any]) -> None:
    """Keeps asyncio from logging an exit as never retrieved, because the loop has already raised it."""
    with suppress(SystemExit, KeyboardInterrupt, asyncio.CancelledError):
        future.result()


@types.coroutine
def _leave_thread() -> Generator[None]:
    yield


def _shared_loop() -> asyncio.AbstractEventLoop:
    """Handlers share one loop, so that they can share objects that belong to a loop, such as a connection pool."""
    if os.getpid() not in _loops:
        loop = asyncio.new_event_loop()
        if _loops.setdefault(os.getpid(), loop) is loop:
            threading.Thread(target=_run_forever, args=[loop], name="quorate_loop", daemon=True).start()
        else:
            loop.close()
    return _loops[os.getpid()]


def _run_forever(loop: asyncio.AbstractEventLoop) -> None:
    while True:
        try:
            loop.run_forever()
        except SystemExit, KeyboardInterrupt:
            logger().exception("a task or a callback can't end the program from the client's thread")
