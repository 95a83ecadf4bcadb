"""Gives each process a gRPC runtime that works.

`grpc.aio` has one poller thread and one completion queue per copy of its extension module. A forked child inherits the
queue without the thread, and gRPC has no way to reset them: every call would hang. So the child leaves the inherited
copy alone, and loads another.
"""

import asyncio
import gc
import importlib
import importlib.util
import os
import re
import socket
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any, Protocol

import grpc

from ._credentials import log

KEEPALIVE_TIMEOUT_MS = 5_000
# How long closing waits for cancelled calls and a stopped poller to end, which needs no answer from a node.
_RELEASE_SECONDS = 1
# How long a fork waits for gRPC's threads to end after the last client. They stay if the program uses gRPC itself.
_SHUTDOWN_SECONDS = 5
# The first characters of those threads' names.
_NATIVE_THREADS = (b"event_engine", b"lifeguard", b"grpc_", b"default-exec", b"resolver-exec")
_EXTENSION = "grpc._cython.cygrpc"
_FORK_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"


class _SharedLibraryError(ImportError):
    """A copy of the extension module would share its state with the original."""


class ChannelOwner(Protocol):
    def ports(self) -> Iterable[int]:
        """Returns the remote ports of its open channels."""


pid = os.getpid()
runtime: Any = grpc
# The process that has used `runtime`, if any has.
_runtime_pid: int | None = None
_configured_pid: int | None = None
# Whether gRPC's poller was running at the last fork.
_had_poller = False
# Whether a channel was opened since a fork last waited for gRPC's threads.
_may_be_stopping = False
_pinning_threads: set[int] = set()
_owners: weakref.WeakSet[ChannelOwner] = weakref.WeakSet()
# Collecting an inherited channel would call into the inherited copy.
_inherited: list[ChannelOwner] = []
_lock = threading.Lock()


def grpc_runtime(owner: ChannelOwner) -> Any:
    """Returns the package `grpc` with which this process can open channels.

    Use only those of `aio`: the blocking ones import their modules late, and would get the inherited copy.
    """
    global runtime, _runtime_pid, _may_be_stopping
    check_process()
    with _lock:
        if _runtime_pid not in (None, pid):
            try:
                runtime = _load_copy()
            except (ImportError, OSError) as error:
                # A shared libgrpc restarts by itself if the parent had freed all its channels.
                if _inherited or _had_poller or not isinstance(error, _SharedLibraryError):
                    raise RuntimeError(
                        f"gRPC can't be restarted in this forked process ({error}); use the start method 'spawn'"
                    ) from error
        elif _runtime_pid is None and _is_self_contained() and _has_other_users() and _no_other_thread_runs():
            # They may need the fork handlers, which an open client can't have.
            with suppress(ImportError, OSError):
                runtime = _load_copy()
        _runtime_pid, _may_be_stopping = pid, True
        _owners.add(owner)
        return runtime


def check_process() -> None:
    """Refuses gevent, and notices a fork by a server that doesn't run Python's fork hooks."""
    if pid != os.getpid():
        _after_fork()
    monkey = sys.modules.get("gevent.monkey")
    if monkey and monkey.is_module_patched("threading"):
        raise RuntimeError(
            "quorate doesn't work with gevent's monkey patching; use threads (gunicorn --worker-class gthread), "
            "asyncio, or the HTTP API"
        )


@contextmanager
def without_fork_handlers() -> Iterator[None]:
    """Keeps gRPC from restarting its threads in a child, where they poll the parent's connections and can abort.

    Channels are created in this block, because gRPC reads the variable once, for its first one.
    """
    global _configured_pid
    with _lock:
        sets_variable = _configured_pid != pid and _FORK_SUPPORT not in os.environ and _is_self_contained()
        sets_variable = sets_variable and not _has_other_users()
        _configured_pid = pid
        if sets_variable:
            os.environ[_FORK_SUPPORT] = "0"
        try:
            yield
        finally:
            if sets_variable:
                del os.environ[_FORK_SUPPORT]


async def release(closed: Iterable[grpc.aio.Channel]) -> None:
    """Lets gRPC free closed channels. Until then its poller runs, and a child can't restart a shared libgrpc."""
    if tasks := _tasks_of(closed):
        await asyncio.wait(tasks, timeout=_RELEASE_SECONDS)


def collect_channels() -> None:
    """Stops the poller of a shared libgrpc after the last client. Calls are in reference cycles, and hold channels."""
    if _poller_runs() and not _is_self_contained() and not _has_open_channels():
        gc.collect()
    # gRPC doesn't always wait for the thread of a poller that it has stopped. A fork would take that for a running one.
    for poller in filter(_is_ending, _pollers()):
        poller.join(_RELEASE_SECONDS)


def _await_shutdown() -> None:
    """Waits for gRPC to stop. It does so in the background, and its fork handlers can hang either process meanwhile."""
    global _may_be_stopping
    if not _may_be_stopping or not _has_fork_handlers():
        return
    deadline = time.monotonic() + _SHUTDOWN_SECONDS
    while _native_threads_run():
        if time.monotonic() >= deadline:
            log.warning(
                "forking although gRPC's threads still run after %g s, so either process may hang; close all gRPC "
                "channels before a fork, or use the start method 'spawn'",
                _SHUTDOWN_SECONDS,
            )
            break
        time.sleep(0.005)
    _may_be_stopping = False


def _has_fork_handlers() -> bool:
    return os.environ.get(_FORK_SUPPORT) == "1" or not _is_self_contained()


def _native_threads_run() -> bool:
    """Whether gRPC may still have a thread.

    One of its threads can start the one that shuts gRPC down, and end, while the names are read. A thread that ends
    can also cut the listing short. So the names count only if the threads are the same afterwards.
    """
    directory = Path("/proc/self/task")
    with suppress(OSError):
        threads = set(directory.iterdir())
        for thread in threads:
            with suppress(OSError):
                if (thread / "comm").read_bytes().startswith(_NATIVE_THREADS):
                    return True
        return set(directory.iterdir()) != threads
    return False


def _has_open_channels() -> bool:
    # Other threads may add owners or channels meanwhile, which ends the iteration with an error.
    with suppress(RuntimeError):
        return any(any(owner.ports()) for owner in _owners)
    return True


def _tasks_of(channels: Iterable[grpc.aio.Channel]) -> list[asyncio.Task[Any]]:
    """Finds the tasks in which gRPC waits for the end of these channels' calls. It offers no way to await them."""
    inner = [it._channel for it in channels if hasattr(it, "_channel")]
    return [
        task
        for task in asyncio.all_tasks()
        if getattr(coroutine := task.get_coro(), "__qualname__", "").startswith("_AioCall.")
        # A compiled coroutine has no frame with its variables. It refers to a closure, and that to the call.
        and any(
            type(it).__name__ == "_AioCall" and getattr(it, "_channel", None) in inner
            for it in gc.get_referents(*gc.get_referents(coroutine))
        )
    ]


def _pollers() -> list[threading.Thread]:
    return [it for it in threading.enumerate() if "_poll_wrapper" in it.name]


def _poller_runs() -> bool:
    return bool(_pollers())


def _is_ending(poller: threading.Thread) -> bool:
    """Returns true if gRPC has shut down the poller's completion queue, which closes the sockets of that queue."""
    target = getattr(poller, "_target", None)
    # A thread drops its target when that has returned.
    if target is None:
        return True
    members = gc.get_referents(getattr(target, "__self__", None))
    return any(isinstance(it, socket.socket) and it.fileno() < 0 for it in members)


def _no_other_thread_runs() -> bool:
    """Returns true if no thread can import from `grpc` while `_load_copy` has replaced its modules."""
    # The main thread either makes this call, or waits for the blocking clients' thread.
    return all(it is threading.main_thread() or it.name == "quorate" for it in threading.enumerate())


def _has_other_users() -> bool:
    """Returns true if the program or another library has imported `runtime`, and so may use it in a child."""
    return any(
        # A subclass may be a lazy module, which `vars` would load.
        type(module) is ModuleType and vars(module).get("grpc") is runtime
        for name, module in sys.modules.copy().items()
        if name.partition(".")[0] not in ("grpc", "quorate")
    )


def _is_self_contained() -> bool:
    """Returns false if gRPC may be a shared library. That can't be copied, so its children need the fork handlers."""
    try:
        return b"/libgrpc.so" not in Path("/proc/self/maps").read_bytes()
    except OSError:
        return False


def _load_copy() -> Any:
    """Imports `grpc` once more, from a copy of its extension module. Other users of `grpc` keep the original."""
    code = Path(sys.modules[_EXTENSION].__file__ or "").read_bytes()
    if re.search(rb"libgrpc\.(so|[\d.]*dylib)", code):
        raise _SharedLibraryError(
            "this grpcio uses a shared libgrpc, so the parent must close its clients first, and drop their errors"
        )
    with _file_with(code) as path:
        finder, original = _ExtensionFinder(path), _remove_modules()
        sys.meta_path.insert(0, finder)
        try:
            return importlib.import_module("grpc")
        finally:
            sys.meta_path.remove(finder)
            _remove_modules()
            sys.modules.update(original)


class _ExtensionFinder:
    def __init__(self, path: str) -> None:
        self._path = path

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name != _EXTENSION:
            return None
        # mypy's stubs still demand `load_module` of a loader, although Python has removed that method.
        loader: Any = ExtensionFileLoader(name, self._path)
        return importlib.util.spec_from_file_location(name, self._path, loader=loader)


def _remove_modules() -> dict[str, Any]:
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] == "grpc"}


@contextmanager
def _file_with(code: bytes) -> Iterator[str]:
    """Yields a path that no ancestor has loaded. Memory comes first, because /tmp may be read-only or `noexec`."""
    in_memory = hasattr(os, "memfd_create")
    with open(os.memfd_create("cygrpc"), "wb") if in_memory else tempfile.NamedTemporaryFile() as file:
        file.write(code)
        file.flush()
        yield f"{os.path.realpath('/proc/self')}/fd/{file.fileno()}" if in_memory else file.name


class _UnusedLoop:
    """gRPC binds its poller to the running event loop, which must not be one of the application's during a fork."""

    def add_reader(self, *_: object) -> None:
        pass

    remove_reader = add_reader

    def is_closed(self) -> bool:
        return True


_UNUSED_LOOP: Any = _UnusedLoop()


def _pin_poller() -> None:
    """Takes a reference to gRPC's poller before a fork, which the child never drops.

    A child that collected the last inherited channel or call, even a closed one, would wait for that thread forever.
    """
    global _runtime_pid, _had_poller
    if _runtime_pid not in (None, pid):
        return
    # An error that held a channel when its client closed may be garbage by now.
    collect_channels()
    _had_poller = _poller_runs()
    # A poller that has stopped must stay so, or the child couldn't use the inherited copy for its own calls.
    if not _had_poller:
        _await_shutdown()
        return
    # The poller may be another library's. The child needs a new copy then too.
    _runtime_pid = pid
    # With its fork handlers, gRPC must be able to stop.
    if _has_fork_handlers():
        return
    running = asyncio._get_running_loop()
    asyncio._set_running_loop(_UNUSED_LOOP)
    try:
        runtime.aio.init_grpc_aio()
        _pinning_threads.add(threading.get_ident())
    finally:
        asyncio._set_running_loop(running)


def _unpin_poller() -> None:
    if threading.get_ident() in _pinning_threads:
        _pinning_threads.remove(threading.get_ident())
        runtime.aio.shutdown_grpc_aio()


def _after_fork() -> None:
    global pid, _lock
    pid, _lock = os.getpid(), threading.Lock()
    _pinning_threads.clear()
    connected = [owner for owner in _owners if any(owner.ports())]
    _owners.clear()
    _inherited.extend(connected)
    if connected and sys.platform == "linux":
        with suppress(OSError):
            _detach_sockets({port for owner in connected for port in owner.ports()})


def _detach_sockets(ports: set[int]) -> None:
    """Replaces the child's descriptors of the parent's connections with a socket that leads nowhere.

    Otherwise the child could write to them when it exits, and would keep them open after the parent has crashed.
    """
    with socket.socket() as unconnected:
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with suppress(OSError):
                if not os.get_blocking(descriptor) and _is_channel(descriptor, ports):
                    os.dup2(unconnected.fileno(), descriptor, inheritable=False)


def _is_channel(descriptor: int, ports: set[int]) -> bool:
    """Recognises a channel's socket by its remote port and by the timeout that gRPC has set on it."""
    candidate = socket.socket(fileno=descriptor)
    try:
        timeout_ms = candidate.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        return timeout_ms == KEEPALIVE_TIMEOUT_MS and candidate.getpeername()[1] in ports
    finally:
        candidate.detach()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_pin_poller, after_in_parent=_unpin_poller, after_in_child=_after_fork)
