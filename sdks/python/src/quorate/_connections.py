"""The channels to the nodes: discovery, the choice of a node for an attempt, and streams."""

import asyncio
import contextvars
import math
import sys
import time
import warnings
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

import grpc
from google.protobuf.message import Message

from . import _process, v1
from ._cluster_id import ClusterId, mismatch_at
from ._credentials import Authorization, Pem, Tls, TlsFiles, is_loopback
from ._errors import QuorateError, error_for, from_status
from ._waiting import OUTAGE_SECONDS, Backoff, Tasks, is_cancelling, time_limit

# How long a stream may wait for the application in all. After 30 s unread, a node closes the whole connection.
_UNREAD_SECONDS_MAX = 10.0
# How long the first calls wait for the other nodes' addresses.
_DISCOVERY_SECONDS = 1
# A client that has never reached a node fails after this time if all connections are refused.
_STARTUP_SECONDS = 2
# A stream that has lasted this long counts as a success, even if it was idle.
_STABLE_SECONDS = 15
_CHANNEL_OPTIONS: list[tuple[str, int | str]] = [
    ("grpc.max_receive_message_length", 20 << 20),
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", _process.KEEPALIVE_TIMEOUT_MS),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.use_local_subchannel_pool", 1),
    # A proxy from the environment would see a key that is meant for a loopback connection.
    ("grpc.enable_http_proxy", 0),
]


def method_path(request_type: type[Message]) -> str:
    """Finds the RPC that takes this request. Each RPC has a request type of its own."""
    descriptor = request_type.DESCRIPTOR
    for service in descriptor.file.services_by_name.values():
        for method in service.methods:
            if method.input_type is descriptor:
                return f"/{service.full_name}/{method.name}"
    raise TypeError(f"{descriptor.full_name} isn't the request of an RPC")


def serialize(message: Message) -> bytes:
    return message.SerializeToString()


@dataclass(eq=False)
class _Connection:
    address: str
    channel: grpc.aio.Channel
    pem: Pem | None
    calls: int = 0
    # The node seems to hang, so the client has cancelled the calls that it can repeat at another node.
    is_hung: bool = False


class Connections:
    def __init__(
        self,
        seeds: Sequence[str],
        tls: Tls | None,
        key: Authorization | None,
        on_map: weakref.WeakMethod[Callable[[v1.ClusterMap], None]],
    ) -> None:
        _process.check_process()
        self._seeds, self._key, self._on_map = list(seeds), key, on_map
        self.cluster_id = ClusterId()
        self._tls = TlsFiles(tls) if tls else None
        self._options = list(_CHANNEL_OPTIONS)
        if tls and tls.server_name:
            self._options.append(("grpc.ssl_target_name_override", tls.server_name))
        self._current: dict[str, _Connection] = {}
        # Connections that get no new calls, and close after their last one.
        self._retired: set[_Connection] = set()
        # The calls that `leave_hung_node` may cancel, with their channels.
        self._repeatable: weakref.WeakKeyDictionary[Any, grpc.aio.Channel] = weakref.WeakKeyDictionary()
        self._node_addresses: dict[int, str] = {}
        # The order in which nodes are tried. A node moves to the end when a request to it fails.
        self._order = list(seeds)
        self._was_reached = self._closed = False
        self._discovered = asyncio.Event()
        self._tasks = Tasks()
        # The first attempt sets these. Until then, a forked child can use the client.
        self._grpc: Any = None
        self._pid: int | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        for address in seeds:
            if not self._may_use(address):
                raise ValueError(f"a key is sent to another machine only with TLS, and {address} isn't a local address")

    def is_open(self) -> bool:
        return self._pid == _process.pid and not self._closed

    def is_inherited(self) -> bool:
        return self._pid not in (None, _process.pid)

    def refuse_inherited(self) -> None:
        if self._pid != _process.pid and self._pid is not None:
            raise RuntimeError(f"this client was used by process {self._pid}; create a new client after the fork")

    def state_of(self, address: str) -> str:
        """Returns the name of a node's connectivity state, which is "SHUTDOWN" if the node gets no calls."""
        is_usable = not self._closed and address in self._order and not self.cluster_id.avoids(address)
        return self._state(address) if is_usable else "SHUTDOWN"

    def ports(self) -> list[int]:
        return [int(it.address.rpartition(":")[2]) for it in (*self._current.values(), *self._retired)]

    async def close(self) -> None:
        self._closed = True
        await self._tasks.cancel()
        await self._close_channels()
        # Elsewhere a self-contained gRPC isn't recognised, so the collection would slow down every program.
        if self._pid is not None and sys.platform == "linux":
            _process.collect_channels()

    def abandon(self) -> None:
        """Closes the connections of a client that was garbage-collected. Any thread may call this."""
        if self._loop and self.is_open():
            with suppress(RuntimeError):  # The event loop is closed.
                self._loop.call_soon_threadsafe(lambda: self._tasks.spawn(self._close_channels()))
            warnings.warn(f"unclosed quorate client of {','.join(self._seeds)}", ResourceWarning, stacklevel=1)

    def set_nodes(self, nodes: Iterable[v1.Node]) -> dict[int, str]:
        """Connects to new nodes, and disconnects from removed ones. Returns the usable addresses by node id."""
        addresses = {node.node_id: node.address for node in nodes if node.address and self._may_use(node.address)}
        self._node_addresses = addresses
        known = [*self._seeds, *addresses.values()]
        self._order = [address for address in dict.fromkeys(self._order + known) if address in known]
        if not self._closed:
            for address in self._current.keys() - known:
                self._retire(address)
            for address in self._order:
                self._state(address)
        return addresses

    def mark_repeatable(self, call: Any, channel: grpc.aio.Channel) -> None:
        """Allows `leave_hung_node` to end this call with `CONNECTION_LOST`."""
        self._repeatable[call] = channel

    def leave_hung_node(self, node_id: int) -> None:
        """Gives up the connection to a node, instead of waiting several seconds for its keepalive to fail.

        Calls that can't be repeated keep waiting, because the node may still answer them. A new connection becomes
        ready only once the node responds again.
        """
        connection = self._current.get(self._node_addresses.get(node_id, ""))
        # If the node has closed the connection, its calls end by themselves, and may still have responses to read.
        if connection is None or connection.channel.get_state().name != "READY":
            return

        connection.is_hung = True
        self._retire(connection.address)
        for call, channel in list(self._repeatable.items()):
            if channel is connection.channel:
                call.cancel()

    @asynccontextmanager
    async def stream(
        self,
        request: Message,
        response_type: type[Message],
        backoff: Backoff,
        prefer: str | None = None,
        *,
        is_repeatable: bool = True,
    ) -> AsyncIterator[Any]:
        """Opens a streaming call and sends its first request. Converts errors of the call to `QuorateError`."""
        async with self.attempt(prefer if backoff.failures == 0 else None, backoff) as (channel, metadata):
            rpc: Any = channel.stream_stream(method_path(type(request)), serialize, response_type.FromString)
            call, opened = rpc(metadata=metadata), time.monotonic()
            if is_repeatable:
                self.mark_repeatable(call, channel)
            if not self.cluster_id.value:
                self._tasks.spawn(self.cluster_id.learn_from(call))
            try:
                await write(call, request)
                yield call
            finally:
                call.cancel()
                # The timeout counts from the first failure.
                if not backoff.failures or time.monotonic() - opened >= _STABLE_SECONDS:
                    backoff.reset()

    @asynccontextmanager
    async def attempt(
        self, prefer: str | None, backoff: Backoff
    ) -> AsyncIterator[tuple[grpc.aio.Channel, list[tuple[str, str]]]]:
        """Yields a connected channel and the metadata for one call."""
        self.refuse_inherited()
        if self._pid is None and not self._closed:
            self._grpc, self._pid, self._loop = _process.grpc_runtime(self), _process.pid, asyncio.get_running_loop()
        header = await self._header(backoff) if self._key else None
        connection = await self._connected(prefer, backoff)
        connection.calls += 1
        try:
            try:
                yield connection.channel, self.cluster_id.metadata() + ([("authorization", header)] if header else [])
            except self._grpc.aio.AioRpcError as status:
                self.cluster_id.learn(status.initial_metadata())
                self.cluster_id.learn(status.trailing_metadata())
                raise from_status(status) from None
            except asyncio.CancelledError:
                # Closing a channel cancels its calls.
                if self._closed and not is_cancelling():
                    raise QuorateError("CLIENT_CLOSED", "the client was closed", maybe_executed=True) from None
                if connection.is_hung and not is_cancelling():
                    text = f"the other nodes can't reach {connection.address}, and have replaced it as a leader"
                    raise error_for("CONNECTION_LOST", text) from None
                raise
        except QuorateError as error:
            if error.reason == "CLUSTER_MISMATCH":
                self.cluster_id.avoid(connection.address)
                error.retryable = True
            if error.retryable and connection.address in self._order:
                self._order.remove(connection.address)
                self._order.append(connection.address)
            if error.reason == "UNAUTHENTICATED":
                error.retryable = self._renew(connection) or await self._header(backoff, header) != header
            raise
        finally:
            connection.calls -= 1
            self._close_if_unused(connection)

    async def _header(self, backoff: Backoff, refused: str | None = None) -> str | None:
        if self._key and self._key.is_due(refused):
            async with time_limit(backoff.remaining(), "loading the key"):
                await self._key.reload()
        return self._key.header if self._key else None

    async def _connected(self, prefer: str | None, backoff: Backoff) -> _Connection:
        """Waits for a connected node. Requests are sent only to those, so a failure here means "not executed"."""
        began, pause = time.monotonic(), 0.002
        while not self._closed:
            failed, state = True, ""
            for address in [prefer, *self._order] if prefer and prefer in self._order else self._order:
                if not self.cluster_id.avoids(address) and (state := self._state(address)) == "READY":
                    break
                failed &= state == "TRANSIENT_FAILURE"
            if state == "READY":
                if self._was_reached:
                    return self._current[address]
                await self._discover(backoff)
                continue
            waited = time.monotonic() - began
            foreign = [address for address in self._order if self.cluster_id.avoids(address)]
            is_absent = failed and not self._was_reached and waited >= _STARTUP_SECONDS
            if (is_absent or foreign == self._order) and backoff.timeout != math.inf:
                backoff.deadline = 0
            # A caller with a subject gets the error early, so that it can log the outage.
            if foreign and (backoff.subject or not backoff.remaining()):
                raise mismatch_at(foreign)
            if not backoff.remaining() or (backoff.subject and waited >= OUTAGE_SECONDS):
                raise error_for("UNREACHABLE", f"no node can be reached: {await self._failures()}")
            await asyncio.sleep(pause)
            pause = min(pause * 2, 0.05)
        raise error_for("CLIENT_CLOSED", "the client is closed")

    async def _discover(self, backoff: Backoff) -> None:
        """Starts to watch the cluster map, so that every kind of call can fail over."""
        self._was_reached = True
        # The caller's context may refer to the client, which this task must not keep alive.
        contextvars.Context().run(self._tasks.spawn, self._watch())
        with suppress(TimeoutError):
            async with asyncio.timeout(min(_DISCOVERY_SECONDS, backoff.remaining() / 4)):
                await self._discovered.wait()

    async def _watch(self) -> None:
        """Follows the map of any node, and keeps a second watch at another node."""
        backoff = Backoff(math.inf)
        watched_node = 0
        second_watch: asyncio.Task[None] | None = None
        while not self._closed:
            try:
                async with self.stream(v1.WatchClusterRequest(), v1.WatchClusterResponse, backoff) as call:
                    await call.done_writing()
                    while True:
                        new: v1.ClusterMap = (await read(call)).cluster
                        self._report_map(new)
                        backoff.reset()
                        if len(new.nodes) > 1 and new.node_id != watched_node:
                            watched_node = new.node_id
                            if second_watch:
                                second_watch.cancel()
                            second_watch = self._tasks.spawn(self._watch_other_than(watched_node))
            except QuorateError as error:
                self._discovered.set()
                await self._pause_watch(backoff, error)

    async def _watch_other_than(self, watched_node: int) -> None:
        """Follows the map of a second node, because a node that hangs can't report that it has been replaced."""
        backoff = Backoff(math.inf)
        while not self._closed:
            try:
                address = self._connected_other_than(watched_node)
                # A stream goes to its preferred node only if its own backoff has seen no failure.
                async with self.stream(
                    v1.WatchClusterRequest(), v1.WatchClusterResponse, Backoff(math.inf), address
                ) as call:
                    await call.done_writing()
                    while True:
                        new: v1.ClusterMap = (await read(call)).cluster
                        if not self.cluster_id.accepts(new.cluster_id):
                            raise mismatch_at([address])
                        self._report_map(new)
                        backoff.reset()
            except QuorateError as error:
                await self._pause_watch(backoff, error)

    def _connected_other_than(self, node_id: int) -> str:
        for address in self._node_addresses.values():
            if address != self._node_addresses.get(node_id) and self.state_of(address) == "READY":
                return address
        raise error_for("UNREACHABLE", "no second node is connected for watching the cluster map")

    async def _pause_watch(self, backoff: Backoff, error: QuorateError) -> None:
        if not self._closed:
            # Requests report permanent errors themselves, and a refused key may be replaced.
            await backoff.wait(error if error.retryable else replace(error, retryable=True, retry_after=5))

    def _report_map(self, new: v1.ClusterMap) -> None:
        self._discovered.set()
        if on_map := self._on_map():
            on_map(new)

    async def _failures(self) -> str:
        """Describes why connections fail. gRPC reports that only as the error of a call."""
        failures = []
        for address in list(self._order):
            why = "no connection yet"
            if not self._closed and self._state(address) == "TRANSIENT_FAILURE":
                connection = self._current[address]
                connection.calls += 1
                try:
                    probe: Any = connection.channel.unary_unary(method_path(v1.GetClusterRequest))
                    await probe(b"", metadata=self.cluster_id.metadata(), timeout=1)
                except self._grpc.aio.AioRpcError as status:
                    why = (status.details() or why).rpartition("last error: ")[2]
                finally:
                    connection.calls -= 1
                    self._close_if_unused(connection)
            failures.append(f"{address} ({why})")
        return ", ".join(failures)

    def _state(self, address: str) -> str:
        """Returns the name of a channel's connectivity state, and lets it connect with the current TLS files."""
        connection = self._current.get(address)
        if connection and connection.channel.get_state().name == "READY":
            return "READY"
        if not connection or self._renew(connection):
            connection = self._current[address] = self._open(address)
        return connection.channel.get_state(try_to_connect=True).name

    def _open(self, address: str) -> _Connection:
        pem = self._tls.current() if self._tls else None
        with _process.without_fork_handlers():
            if pem is None:
                return _Connection(address, self._grpc.aio.insecure_channel(address, self._options), None)
            credentials = self._grpc.ssl_channel_credentials(*pem)
            return _Connection(address, self._grpc.aio.secure_channel(address, credentials, self._options), pem)

    def _renew(self, connection: _Connection) -> bool:
        """Retires a connection, and returns true, if the TLS files have changed since it was made."""
        if not self._tls or self._tls.current() == connection.pem:
            return False
        if self._current.get(connection.address) is connection:
            self._retire(connection.address)
        return True

    def _retire(self, address: str) -> None:
        self._retired.add(connection := self._current.pop(address))
        self._close_if_unused(connection)

    def _close_if_unused(self, connection: _Connection) -> None:
        async def close() -> None:
            await connection.channel.close(None)
            self._retired.discard(connection)

        if not connection.calls and connection in self._retired and not self._closed:
            self._tasks.spawn(close())

    async def _close_channels(self) -> None:
        self._closed = True
        self._retired.update(self._current.values())
        self._current.clear()
        closed = []
        while self._retired:
            closed.append(self._retired.pop().channel)
            await closed[-1].close(None)
        await _process.release(closed)

    def _may_use(self, address: str) -> bool:
        return self._key is None or self._tls is not None or is_loopback(address)


class UnreadTimer:
    """Cancels a stream once its `with` blocks, in which it isn't read, have taken too long in all."""

    def __init__(self, call: Any) -> None:
        self._call, self._seconds_left = call, _UNREAD_SECONDS_MAX
        self.has_cancelled = False

    def __enter__(self) -> None:
        self._since = time.monotonic()
        self._timer = asyncio.get_running_loop().call_later(self._seconds_left, self._cancel)

    def __exit__(self, *_: object) -> None:
        self._timer.cancel()
        self._seconds_left -= time.monotonic() - self._since

    def _cancel(self) -> None:
        self.has_cancelled = True
        self._call.cancel()


async def read(call: Any) -> Any:
    """Reads a stream's next response. The end of the stream is a retryable error."""
    response = await call.read()
    if not isinstance(response, Message):
        raise error_for("DRAINING", "the node ended the stream")
    return response


async def read_buffered(call: Any) -> Any:
    """Like `read`, but also returns the responses that were unread when a write failed. `call.read` drops those."""
    response = await anext(aiter(call), None)
    if response is None:
        raise error_for("DRAINING", "the node ended the stream")
    return response


async def write(call: Any, request: Message) -> None:
    """Writes to a stream. A failure is ignored, because the next read reports why the stream ended."""
    try:
        await call.write(request)
    except _process.runtime.aio.AioRpcError, asyncio.InvalidStateError:
        pass
