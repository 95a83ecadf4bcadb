"""A message from a subscription, and the ways to settle it."""

import asyncio

from . import v1
from ._consumer import Consumer
from ._errors import check_range, truncate
from ._message import ReceivedMessage, Seconds, duration, seconds
from ._subscribe_stream import Lease, Settled

ERROR_BYTES_MAX = 512


class AsyncDelivery(ReceivedMessage):
    """A message from a subscription. Only the first call that settles it counts; later ones return its outcome.

    Attributes:
        attempt: 1 for the first delivery.
        last_error: The error of the message's last nack, if any.
    """

    # It comes from `quorate.testing`, so no broker knows it.
    _is_fake = False
    _is_transacted = False
    # The handler has outlasted `extend_for`.
    _is_overdue = False
    # It has since read `lease_lost`, so it may return without having done its work.
    _may_have_quit = False

    def __init__(self, consumer: Consumer, lease: Lease) -> None:
        super().__init__(lease.wire.message)
        self.attempt = lease.wire.delivery_attempt
        self.last_error = lease.wire.last_error
        self.subscription = consumer.name
        self._consumer, self._lease = consumer, lease

    @property
    def lease_lost(self) -> bool:
        """True if the message was cancelled, or another worker may get it.

        Before a time limit, a redelivery to `run` makes it false.
        """
        if self._is_overdue:
            self._may_have_quit = True
            return True
        return not self._lease.is_valid()

    async def ack(self) -> Settled:
        """Acknowledges the message, and waits until that is durable."""
        return await self._settle(None)

    async def nack(self, error: str = "", *, delay: Seconds | None = None) -> Settled:
        """Counts a failed attempt. The next one follows after `delay`, or as the retry policy says."""
        check_range("delay", seconds(delay or 0, "delay"), 0, 12 * 3600)
        nack = v1.Nack(error=truncate(error, ERROR_BYTES_MAX), pause=duration(delay))
        return await self._settle(nack)

    async def dead_letter(self, error: str = "") -> Settled:
        """Moves the message to the dead-letter topic without further attempts. Without such a topic, this is a nack."""
        nack = v1.Nack(error=truncate(error, ERROR_BYTES_MAX), dead_letter=True)
        return await self._settle(nack)

    async def release(self) -> Settled:
        """Returns the message for immediate redelivery, without counting an attempt."""
        return await self._settle(v1.Nack(untouched=True))

    def _settle(self, nack: v1.Nack | None) -> asyncio.Future[Settled]:
        self._consumer.cluster.refuse_inherited()
        return asyncio.shield(self._consumer.settle(self._lease, nack))

    def _may_adopt(self) -> bool:
        """Returns true if nothing depends on the current ack id, so that a redelivery's may replace it."""
        return self._lease.action is None and not self._is_transacted
