"""The futures that `send` returns under asyncio, and the task that gives them their outcomes."""

import asyncio
from collections.abc import Callable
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
    """Completes futures in a task of the running loop, which lasts only while some are pending."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._watcher = _core.Watcher()
        self._task: asyncio.Task[None] | None = None

    def watch(self, future: LoopFuture, receipt: _core.Receipt) -> None:
        if outcome := receipt.outcome():
            complete(future, outcome)
        elif not self.loop.is_closed():
            self._watcher.add(future, receipt)
            if not self._task or self._task.done():
                # The core keeps a task that waits for it from the garbage collector.
                self._task = self.loop.create_task(self._run())

    def resolve(self) -> None:
        for future, outcome in self._watcher.take():
            if not future.cancelled():
                complete(future, outcome)

    async def _run(self) -> None:
        while self._watcher:
            await self._watcher.changed(False)
            self.resolve()
