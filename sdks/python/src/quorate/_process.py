"""Gives each process a gRPC runtime that works.

`grpc.aio` has one poller thread and one completion queue per copy of its extension module. A forked child inherits the
queue without the thread, and gRPC has no way to reset them: every call would hang. So the child leaves the inherited
copy alone, and loads another.
"""

import importlib
import importlib.util
import os
import re
import socket
import sys
import tempfile
import threading
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from pathlib import Path
from typing import Any, Protocol

import grpc

KEEPALIVE_TIMEOUT_MS = 5_000
_EXTENSION = "grpc._cython.cygrpc"


class ChannelOwner(Protocol):
    def ports(self) -> Iterable[int]:
        """Returns the remote ports of its open channels."""


pid = os.getpid()
runtime: Any = grpc
# The process that has used `runtime`, if any has.
_runtime_pid: int | None = None
_owners: weakref.WeakSet[ChannelOwner] = weakref.WeakSet()
# Collecting an inherited channel would wait for the missing poller thread.
_inherited: list[ChannelOwner] = []
_lock = threading.Lock()


def grpc_runtime(owner: ChannelOwner) -> Any:
    """Returns the package `grpc` with which this process can open channels."""
    global runtime, _runtime_pid
    check_process()
    with _lock:
        if _runtime_pid not in (None, pid):
            try:
                runtime = _load_copy()
            except (ImportError, OSError) as error:
                # gRPC restarts by itself if the parent had closed all its channels.
                if _inherited:
                    raise RuntimeError(
                        f"gRPC can't be restarted in this forked process ({error}); close the parent's clients before "
                        "the fork, or use the start method 'spawn'"
                    ) from error
        _runtime_pid = pid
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


def _load_copy() -> Any:
    """Imports `grpc` once more, from a copy of its extension module. Other users of `grpc` keep the original."""
    code = Path(sys.modules[_EXTENSION].__file__ or "").read_bytes()
    if re.search(rb"libgrpc\.(so|[\d.]*dylib)", code):
        raise ImportError("this build of grpcio keeps its state in a shared library, unlike its wheels")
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
        return importlib.util.spec_from_file_location(name, self._path, loader=ExtensionFileLoader(name, self._path))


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


def _after_fork() -> None:
    global pid, _lock
    pid, _lock = os.getpid(), threading.Lock()
    connected = [owner for owner in _owners if any(owner.ports())]
    _owners.clear()
    _inherited.extend(connected)
    if connected and sys.platform == "linux":
        with suppress(OSError):
            _detach_sockets({port for owner in connected for port in owner.ports()})


def _detach_sockets(ports: set[int]) -> None:
    """Replaces the child's descriptors of the parent's connections with a socket that leads nowhere.

    gRPC restarts its timers in the child, where they would ping on these connections and then shut them down. A child
    would also keep them open after the parent has crashed.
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
    os.register_at_fork(after_in_child=_after_fork)
