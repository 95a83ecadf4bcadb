"""The futures that a blocking `send` returns, and the thread that gives them their outcomes."""

import concurrent.futures
import os
import threading
from collections import deque
from typing import Any
lazy import asyncio

from . import _core
from ._errors import logger
from ._publisher import Published

type AnyFuture = concurrent.futures.Future[Published] | asyncio.Future[Published]


def error_of(future: AnyFuture) -> BaseException | None:
    return concurrent.futures.CancelledError() if future.cancelled() else future.exception()


def complete(future: AnyFuture, outcome: _core.Outcome) -> None:
    if isinstance(outcome, tuple):
        future.set_result(Published(*outcome))
    else:
        future.set_exception(outcome)
        # Keeps asyncio from logging each future that isn't awaited. The next flush reports the failure.
        future.exception()


class LazyFuture(concurrent.futures.Future[Published]):
    """Gets the state of a future only when that is first used, because most callers of `send` drop its result."""

    def __init__(self, receipt: _core.Receipt) -> None:
        self._receipt = receipt

    def __getattr__(self, name: str) -> Any:
        with in_thread.lock:
            if receipt := vars(self).pop("_receipt", None):
                future: concurrent.futures.Future[Published] = concurrent.futures.Future()
                future.set_running_or_notify_cancel()
                if outcome := receipt.outcome():
                    complete(future, outcome)
                vars(self).update(vars(future))
                if not outcome:
                    in_thread.watch(self, receipt)
        return object.__getattribute__(self, name)


class ThreadResolver:
    """Completes futures in a thread, which runs only while some are pending."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.lock = threading.RLock()
        self._resolving = threading.RLock()
        self._watcher = _core.Watcher()
        self._ready: deque[tuple[AnyFuture, _core.Outcome]] = deque()
        self._is_running = False

    def watch(self, future: LazyFuture, receipt: _core.Receipt) -> None:
        """The caller holds `lock`."""
        self._watcher.add(future, receipt)
        if not self._is_running:
            threading.Thread(target=self._run, name="quorate-receipts", daemon=True).start()
            self._is_running = True

    def resolve(self) -> None:
        """Completes the futures whose messages have their outcomes, and waits for their callbacks."""
        with self._resolving:
            self._ready += self._watcher.take()
            while self._ready:
                complete(*self._ready.popleft())

    def _run(self) -> None:
        while True:
            if not self._ready:
                self._watcher.changed(True).wait()
            try:
                self.resolve()
            except SystemExit, KeyboardInterrupt:
                logger().exception("the callback of a future can't end the program from the client's thread")
            with self.lock:
                if not self._watcher and not self._ready:
                    self._is_running = False
                    return


in_thread = ThreadResolver()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=in_thread.reset)
