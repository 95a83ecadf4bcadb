"""The subscriber: the three ways to take a subscription's messages, which are `run`, iteration and `fetch`."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Self

from . import _core
from ._delivery import AsyncDelivery, BaseDelivery, Delivery, Settled
from ._errors import check_number, check_range
from ._sync import _blocking, _Context, _forward, wait
from ._tracing import call_span
lazy from ._handler import Handler, check_limits
lazy from ._signals import stop_on_signal

# The largest prefetch window of a subscriber without `outstanding_messages`.
_WINDOW_MAX = 1_000


class AsyncSubscriber:
    """Receives the messages of a subscription, and extends their leases. From `client.subscriber`.

    Call `run` with a handler, or iterate over it in a `with` block and settle each delivery yourself.
    """

    def __init__(
        self,
        client: _core.Client,
        subscription: str,
        outstanding_messages: int | None,
        outstanding_bytes: int,
        extend_for: float,
        reconnect_timeout: float | None,
        shutdown_timeout: float,
        opener: _core.Opener | None,
    ) -> None:
        if outstanding_messages is not None:
            check_range("outstanding_messages", outstanding_messages, 1, 100_000)
        check_range("outstanding_bytes", outstanding_bytes, 1, 1 << 40)
        check_number("extend_for", extend_for)
        if reconnect_timeout is not None:
            check_number("reconnect_timeout", reconnect_timeout)
        check_number("shutdown_timeout", shutdown_timeout)
        self._client, self._name = client, subscription
        self._batch_max = outstanding_messages or _WINDOW_MAX
        outstanding = (outstanding_messages, outstanding_bytes)
        times = (extend_for, reconnect_timeout, shutdown_timeout)
        self._core = _core.Subscriber(client, subscription, outstanding, *times, opener)

    async def run(
        self,
        handler: Callable[[AsyncDelivery], object],
        concurrency: int = 8,
        *,
        timeout: float | None = None,
        spare_slots: int = 0,
        isolation_timeout: float | None = None,
    ) -> None:
        """Calls `handler` for each message, at most `concurrency` at a time, until `stop` or cancellation.

        A return acknowledges the message, and an exception nacks it, unless the handler has settled it.
        `RetryAfter` and `PermanentError` choose the retry. A handler that isn't a coroutine function runs in a thread.
        In an ordered subscription, each key has one handler at a time. A message that the keyring can't open is nacked
        without a call. The subscriber is closed at the end.

        Args:
            timeout: After this time, a call counts as failed, and a coroutine is cancelled. A thread can't be
                cancelled: it should check `lease_lost`. Without a timeout, a call that outlasts `extend_for` costs an
                attempt and is logged as hung, but it may finish. If it is a coroutine, it frees its slot. A
                coroutine that blocks an ordering key is cancelled once its message has had its last attempt, or after
                one further attempt if the subscription doesn't limit them.
            spare_slots: How many of the other hung handlers don't count towards `concurrency`.
            isolation_timeout: With a dead-letter policy, a message runs alone after a sign of a crash. One handler
                delays others for at most this long, by default 30 s. If you set it, every last retry runs alone too.
                0 turns isolation off.
        """
        await self._run(AsyncDelivery, handler, concurrency, timeout, spare_slots, isolation_timeout)

    async def fetch(self, n: int, timeout: float) -> list[AsyncDelivery]:
        """Returns up to `n` deliveries as soon as there are any, or none after `timeout` or `stop`.

        Settle them singly, or with `ack`. The timeout begins once the subscriber has started.
        """
        return await self._fetch(AsyncDelivery, n, timeout)

    async def ack(self, deliveries: Iterable[AsyncDelivery]) -> list[Settled]:
        """Acknowledges those of the deliveries that aren't settled yet, and waits for all outcomes at once."""
        return await _acknowledge(deliveries)

    async def start(self) -> None:
        """Starts to prefetch. `run`, `fetch`, iteration and `with` call this."""
        await self._core.start()

    def stop(self) -> None:
        """Ends `run` or the iteration, and returns prefetched messages without an attempt. A handler may call this."""
        self._core.stop()

    async def close(self) -> None:
        """Stops, and waits up to `shutdown_timeout` for running handlers and for the confirmation of acks.

        Messages that are still unsettled then are redelivered, and count as a failed attempt.
        """
        await self._core.close()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AsyncDelivery:
        if delivered := await self._core.next():
            return AsyncDelivery(delivered, self._name, self)
        raise StopAsyncIteration

    async def _run(
        self,
        kind: type[BaseDelivery],
        function: Callable[[Any], object],
        concurrency: int,
        timeout: float | None,
        spare_slots: int,
        isolation_timeout: float | None,
    ) -> None:
        def prepare(delivered: _core.Delivered) -> tuple[str, Mapping[str, str], tuple[object]]:
            delivery = kind(delivered, self._name, self)
            if delivery.envelope_error:
                raise delivery.envelope_error
            return delivery.topic, delivery.attributes, (delivery,)

        check_limits(concurrency, timeout, spare_slots, isolation_timeout)
        handler = Handler(self._client, function, concurrency + spare_slots, self._name, prepare)
        try:
            running = self._core.run(handler.core, concurrency, timeout, spare_slots, isolation_timeout)
            try:
                await running
            finally:
                await self.close()
        finally:
            await handler.close()

    async def _fetch[D: BaseDelivery](self, kind: type[D], n: int, timeout: float) -> list[D]:
        check_range("n", n, 1, self._batch_max)
        check_range("timeout", timeout, 0, 86_400)
        with call_span("receive", await self._core.start()):
            return [kind(delivered, self._name, self) for delivered in await self._core.fetch(n, timeout)]


async def _acknowledge(deliveries: Iterable[BaseDelivery]) -> list[Settled]:
    outcomes = [delivery._settle("ack") for delivery in deliveries]
    return [Settled(await outcome) for outcome in outcomes]


class Subscriber(_Context[AsyncSubscriber]):
    __doc__ = AsyncSubscriber.__doc__
    start = _blocking(AsyncSubscriber.start)
    stop = _forward(AsyncSubscriber.stop)
    close = _blocking(AsyncSubscriber.close)

    def run(
        self,
        handler: Callable[[Delivery], object],
        concurrency: int = 8,
        *,
        timeout: float | None = None,
        spare_slots: int = 0,
        isolation_timeout: float | None = None,
    ) -> None:
        """Calls `handler` for each message, in up to `concurrency` threads, until `stop`, Ctrl-C or SIGTERM.

        A return acknowledges the message, and an exception nacks it, unless the handler has settled it. In an ordered
        subscription, each key has one handler at a time. A message that the keyring can't open is nacked without a
        call. The subscriber is closed at the end. `AsyncSubscriber.run` describes the other arguments.
        """
        with stop_on_signal(self.stop):
            wait(self._inner._run(Delivery, handler, concurrency, timeout, spare_slots, isolation_timeout))

    def fetch(self, n: int, timeout: float) -> list[Delivery]:
        """Returns up to `n` deliveries as soon as there are any; see `AsyncSubscriber.fetch`."""
        return wait(self._inner._fetch(Delivery, n, timeout))

    def ack(self, deliveries: Iterable[Delivery]) -> list[Settled]:
        """Acknowledges those of the deliveries that aren't settled yet, and waits for all outcomes at once."""
        return wait(_acknowledge(deliveries))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Delivery:
        if delivered := self._inner._core.next().wait():
            return Delivery(delivered, self._inner._name, self._inner)
        raise StopIteration
