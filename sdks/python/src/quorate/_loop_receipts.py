"""The futures that `send` returns under asyncio, and the coroutine that gives them their outcomes."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from . import _core
from ._publisher import Published
from ._receipts import complete


def _watching(method: Callable[..., Any]) -> Any:
    def call(future: LoopFuture, /, *args: object, **kwargs: object) -> Any:
        if receipt := future.receipt:
            future.receipt = None
            future.resolver.watch(future, receipt)
        return method(future, *args, **kwargs)

    return call


class LoopFuture(asyncio.Future[Published]):
    """Looks for its outcome only once it is used, because most callers of `send` drop its result."""

    __slots__ = ("receipt", "resolver")
    receipt: _core.Receipt | None
    resolver: LoopResolver

    __await__ = _watching(asyncio.Future.__await__)
    __repr__ = _watching(asyncio.Future.__repr__)
    add_done_callback = _watching(asyncio.Future.add_done_callback)
    cancel = _watching(asyncio.Future.cancel)
    done = _watching(asyncio.Future.done)
    exception = _watching(asyncio.Future.exception)
    result = _watching(asyncio.Future.result)


class LoopResolver:
    """Completes futures in a coroutine on the running loop, which lasts only while some are pending."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._watcher = _core.Watcher()
        self._is_running = False

    def watch(self, future: LoopFuture, receipt: _core.Receipt) -> None:
        if outcome := receipt.outcome():
            complete(future, outcome)
            return
        self._watcher.add(future, receipt)
        if not self._is_running and not self.loop.is_closed():
            self._is_running = True
            self.loop.call_soon(lambda: _drive(self._run()))

    def resolve(self) -> None:
        for future, outcome in self._watcher.take():
            if not future.cancelled():
                complete(future, outcome)

    async def _run(self) -> None:
        try:
            while self._watcher:
                await self._watcher.changed(False)
                self.resolve()
        finally:
            self._is_running = False


def _drive(coroutine: Coroutine[Any, None, None]) -> None:
    """Runs a coroutine without a task, because a shutdown may cancel all tasks and then await a message's future.

    The core holds the future that the coroutine yields, which keeps both from the garbage collector.
    """
    with suppress(StopIteration):
        coroutine.send(None).add_done_callback(lambda _: _drive(coroutine))
