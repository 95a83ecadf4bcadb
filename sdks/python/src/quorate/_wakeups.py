"""Resumes the tasks that await calls of the core."""

import asyncio
import os
import threading
import weakref
from contextlib import suppress

from . import _core


class _Listener:
    """Completes the futures that the core has woken. It lives until its loop is closed."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.wakeups = _core.Wakeups()
        try:
            loop.add_reader(self.wakeups, self._on_readable)
        except NotImplementedError, ValueError:
            # On Windows, the default loop can't watch a socket, and `Wakeups` has none.
            threading.Thread(target=self._relay, name="quorate-wakeups", daemon=True).start()

    def _on_readable(self) -> None:
        _complete(self.wakeups.take())

    def _relay(self) -> None:
        while not self.loop.is_closed():
            if futures := self.wakeups.wait():
                with suppress(RuntimeError):  # The loop was closed meanwhile.
                    self.loop.call_soon_threadsafe(_complete, futures)


def _complete(futures: list[asyncio.Future[None]]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)


# These are by process id too, because a forked child must not share a socket with its parent.
_listeners: weakref.WeakValueDictionary[tuple[int, int], _Listener] = weakref.WeakValueDictionary()


def new_future() -> tuple[_core.Wakeups, asyncio.Future[None]]:
    """Returns a future for a call to yield to its task, and the queue through which the call completes it."""
    loop = asyncio.get_running_loop()
    key = (os.getpid(), id(loop))
    if (listener := _listeners.get(key)) is None:
        listener = _listeners[key] = _Listener(loop)
    future = loop.create_future()
    # A task accepts only a future whose `__await__` has begun.
    return listener.wakeups, next(future.__await__())
