"""The subscriber: the three ways to take a subscription's messages, which are `run`, iteration and `fetch`."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Self

from ._consumer import Consumer
from ._delivery import AsyncDelivery
from ._envelope import Opener
from ._errors import check_range
from ._handler import Handler
from ._subscribe_stream import Settled
from ._tracing import call_span
from ._worker import Worker, WorkerLimits


class AsyncSubscriber:
    """Receives the messages of a subscription, and extends their leases. From `client.subscriber`.

    Call `run` with a handler, or iterate over it in a `with` block and settle each delivery yourself.
    """

    def __init__(self, consumer: Consumer, shutdown_timeout: float, opener: Opener | None) -> None:
        self._consumer, self._cluster = consumer, consumer.cluster
        self._shutdown_timeout, self._opener = shutdown_timeout, opener
        self._closing: asyncio.Task[None] | None = None
        # The client refers to its subscribers weakly, and must find this one as long as its streams are open.
        consumer.owner = self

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

        A return acknowledges the message, and an exception nacks it, unless the handler has settled it. A handler that
        isn't a coroutine function runs in a thread. In an ordered subscription, each key has one handler at a time.
        A message that the keyring can't open is nacked without a call. The subscriber is closed at the end.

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
        limits = WorkerLimits(concurrency, timeout, spare_slots, isolation_timeout)
        call = Handler(handler, limits.threads)
        try:
            await self._run(call, limits)
        finally:
            call.close()

    async def fetch(self, n: int, timeout: float) -> list[AsyncDelivery]:
        """Returns up to `n` deliveries as soon as there are any, or none after `timeout` or `stop`.

        Settle them singly, or with `ack`. The timeout begins once the subscriber has started.
        """
        check_range("n", n, 1, self._consumer.outstanding_messages)
        check_range("timeout", timeout, 0, 86_400)
        await self.start()
        with call_span("receive", self._consumer.topic.name):
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    while not self._consumer.is_stopping and not self._consumer.peek():
                        await self._consumer.await_change()
            if self._consumer.error:
                raise self._consumer.error
            return await self._take(n)

    async def ack(self, deliveries: Iterable[AsyncDelivery]) -> list[Settled]:
        """Acknowledges those of the deliveries that aren't settled yet, and waits for all outcomes at once."""
        return await asyncio.gather(*(delivery._settle(None) for delivery in deliveries))

    async def start(self) -> None:
        """Starts to prefetch. `run`, `fetch`, iteration and `with` call this."""
        await self._consumer.start()

    def stop(self) -> None:
        """Ends `run` or the iteration, and returns prefetched messages without an attempt. A handler may call this."""
        self._consumer.stop()

    async def close(self) -> None:
        """Stops, and waits up to `shutdown_timeout` for running handlers and for the confirmation of acks.

        Messages that are still unsettled then are redelivered, and count as a failed attempt.
        """
        if self._cluster.is_inherited():
            return
        self.stop()
        self._closing = self._closing or asyncio.create_task(self._consumer.close(self._shutdown_timeout))
        await asyncio.shield(self._closing)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AsyncDelivery:
        await self.start()
        while not self._consumer.is_stopping:
            if deliveries := await self._take(1):
                return deliveries[0]
            await self._consumer.await_change()
        raise self._consumer.error or StopAsyncIteration

    async def _run(self, handler: Callable[[AsyncDelivery], Awaitable[object]], limits: WorkerLimits) -> None:
        try:
            await self.start()
            await Worker(self._consumer, handler, self._opener, limits).run()
        finally:
            await self.close()
        if self._consumer.error:
            raise self._consumer.error

    async def _take(self, count: int) -> list[AsyncDelivery]:
        deliveries: list[AsyncDelivery] = []
        while len(deliveries) < count and self._consumer.peek():
            lease = self._consumer.take()
            lease.started = time.monotonic()
            deliveries.append(AsyncDelivery(self._consumer, lease))
        if self._opener:
            try:
                for delivery in deliveries:
                    await delivery._open(self._opener)
            except asyncio.CancelledError:
                for delivery in deliveries:
                    self._consumer.release(delivery._lease)
                raise
        return deliveries
