"""The event loop that the blocking clients of a process share, and what it finishes before the process exits."""

import asyncio
import atexit
import concurrent.futures
import os
import sys
import threading
import weakref
from collections.abc import Awaitable, Coroutine
from typing import Any

from ._bus import AsyncBus
from ._credentials import log
from ._process import check_process
from ._publisher import AsyncPublisher
from ._requests import AsyncReplier
from ._subscriber import AsyncSubscriber

# These are by process id, because a forked child inherits neither the thread nor the owner of a lock.
_loops: dict[int, tuple[asyncio.AbstractEventLoop, threading.Thread]] = {}
_locks: dict[int, threading.Lock] = {}
_consumers: weakref.WeakSet[AsyncBus | AsyncReplier | AsyncSubscriber] = weakref.WeakSet()
_publishers: weakref.WeakSet[AsyncPublisher] = weakref.WeakSet()


def submit[T](work: Awaitable[T]) -> concurrent.futures.Future[T]:
    async def run() -> T:
        return await work

    try:
        loop, thread = _loops.get(os.getpid()) or _start()
        if threading.current_thread() is thread:
            raise RuntimeError("a blocking call would deadlock in a coroutine or a future's callback; use AsyncClient")
    except RuntimeError:
        if isinstance(work, Coroutine):
            work.close()
        raise
    return asyncio.run_coroutine_threadsafe(run(), loop)


def finish_at_exit[T](child: T) -> T:
    """Registers a consumer to be closed, or a publisher to be flushed. Call this on the event loop."""
    if isinstance(child, AsyncPublisher):
        _publishers.add(child)
    elif isinstance(child, AsyncBus | AsyncReplier | AsyncSubscriber):
        _consumers.add(child)
    return child


def _start() -> tuple[asyncio.AbstractEventLoop, threading.Thread]:
    check_process()
    with _locks.setdefault(os.getpid(), threading.Lock()):
        if os.getpid() not in _loops:
            loop = asyncio.new_event_loop()
            loop.set_exception_handler(_report)
            thread = threading.Thread(target=_run, args=[loop], name="quorate", daemon=True)
            thread.start()
            _loops[os.getpid()] = loop, thread
            if (util := sys.modules.get("multiprocessing.util")) and util.process.parent_process():
                # A child of `multiprocessing` drops the `atexit` handlers that it has inherited, such as `_finish`.
                util.Finalize(None, lambda: submit(_flush()).result(), exitpriority=0)
        return _loops[os.getpid()]


def _run(loop: asyncio.AbstractEventLoop) -> None:
    while True:
        try:
            loop.run_forever()
        except SystemExit, KeyboardInterrupt:
            log.exception("a task or a callback can't end the program from the client's thread")


def _report(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    # gRPC wakes all event loops of a process through one socket. The loop that comes second finds it empty.
    if not (isinstance(context.get("exception"), BlockingIOError) and "PollerCompletionQueue" in context["message"]):
        loop.default_exception_handler(context)


async def _close_consumers() -> None:
    # A consumer has logged its own failure.
    await asyncio.gather(*(it.close() for it in _consumers if it._cluster.is_open()), return_exceptions=True)


async def _flush() -> None:
    flushes = [it.flush() for it in _publishers if it._cluster.is_open()]
    for error in filter(None, await asyncio.gather(*flushes, return_exceptions=True)):
        log.error("a publisher that wasn't closed has failed to store messages: %s", error)


@atexit.register
def _finish() -> None:
    # A program that Ctrl-C has ended must not wait any longer.
    if os.getpid() in _loops and not isinstance(getattr(sys, "last_exc", None), KeyboardInterrupt):
        submit(_close_consumers()).result()
        submit(_flush()).result()
