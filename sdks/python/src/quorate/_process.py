"""Forks, and the work that is finished before the process exits."""

import atexit
import os
import sys
import weakref
from contextlib import suppress
from typing import Protocol

from . import _core, _tracing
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
    has_lost = False
    # A program that Ctrl-C has ended must not wait any longer.
    if not isinstance(getattr(sys, "last_exc", None), KeyboardInterrupt):
        # The consumers of an `AsyncClient` have ended with its event loop.
        for consumer in stopped_consumers([child for child, core in children.copy().items() if core.blocking]):
            with suppress(Exception):  # A consumer has logged its own failure.
                wait(consumer.close())
        for publisher in publishers([child for child, core in children.copy().items() if not core.closed]):
            has_lost |= not _flush(publisher)
    _core.finish_logging()
    if has_lost:
        _exit_with_failure()


def _flush(publisher: AsyncPublisher) -> bool:
    """Returns false if the publisher has lost a message, and the application has never used that message's future."""
    publisher._core.flush_at_exit().wait()
    if publisher._sent and publisher._client.blocking:
        _receipts.in_thread.resolve()
    # With spans, the SDK itself uses every future.
    if not (publisher._core.has_unseen_failure() or _tracing.settings.spans):
        return True
    try:
        publisher._core.report_failure()
    except QuorateError as error:
        logger().error("a publisher that wasn't closed has failed to store messages: %s", error)
        return False
    return True


class _FailingExit:
    """Ends the process with status 1 when it is destroyed. An `atexit` handler has no other way to set the status."""

    def __init__(self) -> None:
        # The interpreter may have cleared all globals by then.
        self._streams, self._exit = (sys.stdout, sys.stderr), os._exit

    def __del__(self) -> None:
        try:
            for stream in self._streams:
                stream.flush()
        finally:
            self._exit(1)


def _exit_with_failure() -> None:
    # The interpreter clears `sys` last, after the other exit handlers have run and the application's files are closed.
    failing_exit = vars(sys)["_quorate_exit"] = vars(sys).get("_quorate_exit") or _FailingExit()
    if (util := sys.modules.get("multiprocessing.util")) and sys.modules["multiprocessing"].parent_process():
        # A forked child of `multiprocessing` never clears its modules, but it runs this as its last step.
        util.Finalize(None, failing_exit.__del__, exitpriority=-sys.maxsize)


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
