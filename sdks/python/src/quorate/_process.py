"""Forks, and the work that is finished before the process exits."""

import atexit
import os
import sys
import weakref
from contextlib import suppress
from typing import Protocol

from . import _core
from ._errors import QuorateError, logger
from ._publisher import AsyncPublisher
from ._sync import wait
lazy from . import _receipts


class Child(Protocol):
    """A publisher or a consumer, which its client closes."""

    async def close(self) -> None: ...


# A child may outlive its client, and is finished at the exit all the same.
children: weakref.WeakKeyDictionary[Child, _core.Client] = weakref.WeakKeyDictionary()


def refuse_green_threads() -> None:
    """A call would block all greenlets, including those that run the handlers it waits for."""
    if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("threading"):
        library = "gevent"
    elif (patcher := sys.modules.get("eventlet.patcher")) and patcher.is_monkey_patched("thread"):
        library = "eventlet"
    else:
        return
    raise RuntimeError(
        f"quorate doesn't work with {library}'s monkey patching; use threads (gunicorn --worker-class gthread), "
        "asyncio, or the HTTP API"
    )


def stopped_consumers(candidates: list[Child]) -> list[Child]:
    """Stops all consumers before any is closed, so that their handlers end together."""
    consumers = [child for child in candidates if not isinstance(child, AsyncPublisher)]
    for consumer in consumers:
        if stop := getattr(consumer, "stop", None):
            stop()
    return consumers


def publishers(candidates: list[Child]) -> list[AsyncPublisher]:
    return [child for child in candidates if isinstance(child, AsyncPublisher)]


@atexit.register
def _finish() -> None:
    # A program that Ctrl-C has ended must not wait any longer.
    if not isinstance(getattr(sys, "last_exc", None), KeyboardInterrupt):
        # The consumers of an `AsyncClient` have ended with its event loop.
        for consumer in stopped_consumers([child for child, core in children.copy().items() if core.blocking]):
            with suppress(Exception):  # A consumer has logged its own failure.
                wait(consumer.close())
        for publisher in publishers([child for child, core in children.copy().items() if not core.closed]):
            _flush(publisher)
    _core.finish_logging()


def _flush(publisher: AsyncPublisher) -> None:
    try:
        publisher._core.flush_at_exit().wait()
    except QuorateError as error:
        logger().error("a publisher that wasn't closed has failed to store messages: %s", error)
    if publisher._sent and publisher._client.blocking:
        _receipts.in_thread.resolve()


def _after_fork_in_child() -> None:
    _core.after_fork(in_child=True)
    for descriptor, inode in _core.take_sockets().items():
        with suppress(OSError):
            if os.fstat(descriptor).st_ino == inode:
                # The number stays taken, because the parent's objects still name it.
                with open(os.devnull, "rb") as nothing:
                    os.dup2(nothing.fileno(), descriptor, inheritable=False)
    if util := sys.modules.get("multiprocessing.util"):
        # A child of `multiprocessing` drops the `atexit` handlers that it has inherited.
        util.register_after_fork(_finish, atexit.register)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_core.before_fork,
        after_in_parent=lambda: _core.after_fork(in_child=False),
        after_in_child=_after_fork_in_child,
    )
