"""Turns SIGINT and SIGTERM into a graceful stop, in this process only."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_replaced: dict[int, Any] = {}
_forking = threading.local()


@contextmanager
def stop_on_signal(stop: Callable[[], None]) -> Iterator[None]:
    """In the main thread, the first SIGINT or SIGTERM calls `stop`, unless the program handles it.

    `stop` must take no lock of Python's, because the interrupted code may hold it.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def on_signal(*_: object) -> None:
        _restore()
        stop()

    try:
        for number in _SIGNALS:
            if (handler := signal.getsignal(number)) in (signal.SIG_DFL, signal.default_int_handler):
                _replaced[number] = handler
                signal.signal(number, on_signal)
        yield
    finally:
        _restore()


def _restore() -> None:
    for number, handler in list(_replaced.items()):
        signal.signal(number, handler)
    _replaced.clear()


def _block() -> None:
    # Python drops a signal that reaches a new child before its fork hooks, as from an immediate `terminate()`.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, list(_replaced))


def _unblock() -> None:
    if (mask := vars(_forking).pop("mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _restore_in_child() -> None:
    _restore()
    _unblock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_restore_in_child)
