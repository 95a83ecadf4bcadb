"""Request-reply messaging. Nothing is stored."""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from . import _core
from ._errors import check_number, check_range
from ._handler import Handler
from ._message import Message, Payload
from ._payload import to_bytes
from ._signals import stop_on_signal
from ._sync import _blocking, _forward, _Wrapper, wait
from ._tracing import call_span, with_trace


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


async def request(
    core: _core.Client, name: str, data: object, attributes: Mapping[str, str] | None, timeout: float, retries: bool
) -> Payload:
    check_range("timeout", timeout, 0.001, 30)
    with call_span("send", name):
        traced = dict(with_trace(attributes or {}))
        return Payload(*await _core.request(core, name, to_bytes(data), traced, timeout, bool(retries)))


async def gather(
    core: _core.Client, name: str, data: object, attributes: Mapping[str, str] | None, max_replies: int, timeout: float
) -> Gathered:
    check_range("timeout", timeout, 0.001, 30)
    check_range("max_replies", max_replies, 0, 2**32 - 1)
    with call_span("send", name):
        traced = dict(with_trace(attributes or {}))
        replies, errors, unanswered = await _core.gather(core, name, to_bytes(data), traced, timeout, max_replies)
    return Gathered([Payload(*reply) for reply in replies], errors, unanswered)


class AsyncReplier:
    """Answers the requests of one name. Each request goes to one of the name's repliers. From `client.replier`."""

    def __init__(self, core: _core.Client, name: str, reconnect_timeout: float | None, shutdown_timeout: float) -> None:
        check_number("shutdown_timeout", shutdown_timeout)
        self._core, self._name, self._replier = core, name, _core.Replier(core, name)
        self._reconnect_timeout, self._shutdown_timeout = reconnect_timeout, shutdown_timeout
        # By process id, because a forked child has none of its parent's threads.
        self._handlers: dict[int, Handler] = {}

    async def start(self, handler: Callable[[Request], object], concurrency: int = 16) -> None:
        """Answers requests in the background, and returns once they can arrive.

        The handler returns the reply: data, a `Message` with attributes, or `None` for no data. The sender gets an
        exception as `REQUEST_FAILED`. A handler that isn't a coroutine function runs in a thread.
        """
        check_range("concurrency", concurrency, 1, 10_000)
        if os.getpid() in self._handlers:
            raise RuntimeError("the replier was already started")
        calls = Handler(self._core, handler, concurrency, f"request {self._name}", self._prepare, _encode, self.stop)
        self._handlers[os.getpid()] = calls
        try:
            await self._replier.start(calls.core, concurrency, self._reconnect_timeout)
        except BaseException:
            self.stop()
            await calls.close()
            raise

    async def run(self, handler: Callable[[Request], object], concurrency: int = 16) -> None:
        """Like `start`, but returns only after `stop` or cancellation, and closes the replier."""
        try:
            await self.start(handler, concurrency)
            await self._replier.stopping()
        finally:
            await self.close()

    def stop(self) -> None:
        """Takes no more requests, and ends `run`. A handler may call this."""
        self._replier.stop()

    async def close(self) -> None:
        """Stops, and waits up to `shutdown_timeout` for running handlers. Raises the error that has ended it early."""
        try:
            await self._replier.close(self._shutdown_timeout)
        finally:
            if handler := self._handlers.get(os.getpid()):
                await handler.close()

    def _prepare(self, fields: tuple[bytes, dict[str, str], float]) -> tuple[str, Mapping[str, str], tuple[Request]]:
        return self._name, fields[1], (Request(*fields),)


class Replier(_Wrapper[AsyncReplier]):
    __doc__ = AsyncReplier.__doc__
    start = _blocking(AsyncReplier.start)
    stop = _forward(AsyncReplier.stop)
    close = _blocking(AsyncReplier.close)

    def run(self, handler: Callable[[Request], object], concurrency: int = 16) -> None:
        """Like `start`, but returns only after `stop`, Ctrl-C or SIGTERM, and closes the replier."""
        with stop_on_signal(self.stop):
            wait(self._inner.run(handler, concurrency))


def _encode(reply: object) -> tuple[bytes, dict[str, str]]:
    if isinstance(reply, Message):
        return reply.data, dict(reply.attributes)
    return b"" if reply is None else to_bytes(reply), {}
