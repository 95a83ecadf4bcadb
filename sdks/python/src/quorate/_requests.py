"""Request-reply messaging. Nothing is stored."""

import asyncio
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from . import v1
from ._cluster import Cluster
from ._connections import read, write
from ._consumer_name import consumer_name_or_default
from ._credentials import log
from ._errors import QuorateError, check_range, describe
from ._handler import Handler
from ._message import Message, Payload, as_message
from ._tracing import process_span
from ._waiting import Backoff, Tasks, is_cancelling

_REPLY_BYTES_MAX = 1 << 20
_ERROR_BYTES_MAX = 1024
_REFUSAL_SECONDS = 5
_RECONNECT_SECONDS = 60


class Request(Payload):
    """A request to answer. `timeout` is the seconds that its sender still waited when it arrived."""

    def __init__(self, data: bytes, attributes: Mapping[str, str], timeout: float) -> None:
        super().__init__(data, attributes)
        self.timeout = timeout


@dataclass(frozen=True)
class Gathered:
    """The replies in their order of arrival, an error for each replier that failed, and the number of silent ones."""

    replies: list[Payload]
    errors: list[str]
    unanswered: int


class AsyncReplier:
    """Answers the requests of one name. Each request goes to one of the name's repliers. From `client.replier`."""

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        reconnect_timeout: float | None,
        shutdown_timeout: float,
        consumer_name: str | None = None,
    ) -> None:
        self._cluster, self._name, self._consumer_name = cluster, name, consumer_name
        self._reconnect_timeout, self._shutdown_timeout = reconnect_timeout, shutdown_timeout
        self._ready, self._stopping = asyncio.Event(), asyncio.Event()
        self._serving: asyncio.Task[None] | None = None
        self._handlers = Tasks()
        self._is_connected = False
        self._unreported: Exception | None = None

    async def start(self, handler: Callable[[Request], object], concurrency: int = 16) -> None:
        """Answers requests in the background, and returns once they can arrive.

        The handler returns the reply: data, a `Message` with attributes, or `None` for no data. The sender gets an
        exception as `REQUEST_FAILED`. A handler that isn't a coroutine function runs in a thread.
        """
        await self._start(handler, concurrency, math.inf)

    async def run(self, handler: Callable[[Request], object], concurrency: int = 16) -> None:
        """Like `start`, but returns only after `stop` or cancellation, and closes the replier."""
        try:
            await self._start(handler, concurrency, _RECONNECT_SECONDS)
            await self._wait()
        finally:
            await self.close()

    def stop(self) -> None:
        """Takes no more requests, and ends `run`. A handler may call this."""
        self._stopping.set()
        self._ready.set()

    async def close(self) -> None:
        """Stops, and waits up to `shutdown_timeout` for running handlers. Raises the error that has ended it early."""
        if self._cluster.is_inherited():
            return
        self.stop()
        if self._serving:
            if self._is_connected:
                await asyncio.wait([self._serving], timeout=self._shutdown_timeout)
            else:
                await self._handlers.wait(self._shutdown_timeout)
            self._serving.cancel()
            await asyncio.wait([self._serving])
        self._raise_unreported()

    async def _start(self, handler: Callable[[Request], object], concurrency: int, default_timeout: float) -> None:
        check_range("concurrency", concurrency, 1, 10_000)
        if self._serving:
            raise RuntimeError("the replier was already started")
        given = self._reconnect_timeout
        backoff = Backoff(_RECONNECT_SECONDS if given is None else given, f"replier of {self._name}")
        self._serving = asyncio.create_task(self._serve(Handler(handler, concurrency), concurrency, backoff))
        self._serving.add_done_callback(lambda _: self._ready.set())
        await self._ready.wait()
        self._raise_unreported()
        if given is None:
            backoff.timeout = default_timeout
            backoff.reset()

    async def _wait(self) -> None:
        """Waits for `stop`, or raises the error that ends the replier."""
        await self._stopping.wait()
        self._raise_unreported()

    def _raise_unreported(self) -> None:
        error, self._unreported = self._unreported, None
        if error:
            raise error

    async def _serve(self, handler: Handler, concurrency: int, backoff: Backoff) -> None:
        opening = v1.ReplyRequest(open=v1.ReplyRequest.Open(name=self._name, concurrency=concurrency))
        opening.open.consumer_name = consumer_name_or_default(self._consumer_name)
        try:
            while not self._stopping.is_set():
                try:
                    async with self._cluster.stream(opening, v1.ReplyResponse, backoff) as call:
                        await self._receive(call, handler, backoff)
                except QuorateError as error:
                    if not self._stopping.is_set():
                        await backoff.wait(error)
            await self._handlers.wait()
        except Exception as error:  # noqa: BLE001 - `start`, `run` or `close` raises it
            self._unreported = error
            if self._ready.is_set():
                log.error("replier of %s has stopped: %s", self._name, error)
        finally:
            await self._handlers.cancel()
            handler.close()
            self._stopping.set()

    async def _receive(self, call: Any, handler: Handler, backoff: Backoff) -> None:
        # gRPC allows one write at a time.
        writing = asyncio.Lock()

        async def send(request: v1.ReplyRequest) -> None:
            async with writing:
                await write(call, request)

        async def answer(wire: v1.ReplyResponse) -> None:
            await send(v1.ReplyRequest(answer=await self._answer(handler, wire)))

        async def close_when_stopping() -> None:
            await self._stopping.wait()
            await send(v1.ReplyRequest(close=v1.ReplyRequest.Close()))

        closer = self._handlers.spawn(close_when_stopping())
        ready, self._is_connected = None, True
        try:
            # The node sends headers once the replier is registered. Without any, either a refusal follows or a proxy
            # has removed them.
            delay = 0 if len(await call.initial_metadata()) else _REFUSAL_SECONDS
            ready = asyncio.get_running_loop().call_later(delay, self._ready.set)
            while True:
                self._handlers.spawn(answer(await read(call)))
                backoff.reset()
        finally:
            self._is_connected = False
            closer.cancel()
            if ready:
                ready.cancel()

    async def _answer(self, handler: Handler, wire: v1.ReplyResponse) -> v1.ReplyRequest.Answer:
        try:
            with process_span(self._name, wire.attributes):
                result = await handler(Request(wire.data, wire.attributes, wire.timeout_ms / 1000))
            reply: Message = as_message(b"" if result is None else result, {})
            answer = v1.ReplyRequest.Answer(number=wire.number, data=reply.data, attributes=reply.attributes)
            # The node would end the stream, and so fail all other requests on it.
            if answer.ByteSize() > _REPLY_BYTES_MAX:
                raise ValueError(f"the reply has {answer.ByteSize()} bytes; the limit is {_REPLY_BYTES_MAX}")
        except (Exception, asyncio.CancelledError) as error:
            if is_cancelling():
                raise
            log.warning("handler of request %s failed", self._name, exc_info=True)
            return v1.ReplyRequest.Answer(number=wire.number, error=describe(error, _ERROR_BYTES_MAX))
        return answer
