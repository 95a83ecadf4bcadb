"""A message from a subscription, and the ways to settle it."""

import enum
from collections.abc import Awaitable
from typing import Literal, Self

from . import _core as core
from ._errors import check_range, truncate
from ._message import ReceivedMessage, Seconds, seconds
from ._sync import _blocking

_ERROR_BYTES_MAX = 512

Outcome = Literal["ack", "nack", "dead_letter", "release"]


class Settled(enum.Enum):
    """The outcome of an ack or a nack."""

    DONE = "done"
    """It took effect. An acknowledged message is never delivered again."""
    ALREADY_SETTLED = "already settled"
    """The message was acknowledged or dead-lettered before."""
    LEASE_LOST = "lease lost"
    """Nothing changed: the message was or will be redelivered."""
    SEEKED = "seeked"
    """Nothing changed: the subscription was moved after the delivery."""


class BaseDelivery(ReceivedMessage):
    # Only a delivery from `quorate.testing` has none.
    _core: core.Delivery | None = None

    def __init__(self, delivered: core.Delivered, subscription: str, subscriber: object) -> None:
        message, self.attempt, self.attempts_left, self.last_error, self._core = delivered
        super().__init__(message)
        self.subscription = subscription
        # A subscriber that is dropped returns its messages.
        self._subscriber = subscriber

    @property
    def lease_lost(self) -> bool:
        """True if the message was cancelled, or another worker may get it.

        Before a time limit, a redelivery to `run` makes it false.
        """
        assert self._core
        return self._core.lease_lost

    def _settle(self, action: Outcome, error: str = "", delay: float | None = None) -> Awaitable[str]:
        """Sends the request at once. The awaitable gives a value of `Settled`."""
        assert self._core
        return self._core.settle(action, error, delay)


class AsyncDelivery(BaseDelivery):
    """A message from a subscription. Only the first call that settles it counts; later ones return its outcome.

    Attributes:
        attempt: 1 for the first delivery.
        attempts_left: How many attempts may follow. With 0, a failure makes a dead letter. `None`: there is no limit.
        last_error: The error of the message's last nack, if any.
    """

    async def ack(self) -> Settled:
        """Acknowledges the message, and waits until that is durable."""
        return Settled(await self._settle("ack"))

    async def nack(self, error: str = "", *, delay: Seconds | None = None) -> Settled:
        """Counts a failed attempt. The next one follows after `delay`, or as the retry policy says."""
        backoff = None if delay is None else seconds(delay, "delay")
        check_range("delay", backoff or 0, 0, 12 * 3600)
        return Settled(await self._settle("nack", truncate(error, _ERROR_BYTES_MAX), backoff))

    async def dead_letter(self, error: str = "") -> Settled:
        """Moves the message to the dead-letter topic without further attempts. Without such a topic, this is a nack."""
        return Settled(await self._settle("dead_letter", truncate(error, _ERROR_BYTES_MAX)))

    async def release(self) -> Settled:
        """Returns the message for immediate redelivery, without counting an attempt."""
        return Settled(await self._settle("release"))


class Delivery(BaseDelivery):
    __doc__ = AsyncDelivery.__doc__
    ack = _blocking(AsyncDelivery.ack)
    nack = _blocking(AsyncDelivery.nack)
    dead_letter = _blocking(AsyncDelivery.dead_letter)
    release = _blocking(AsyncDelivery.release)

    @property
    def _inner(self) -> Self:
        """The methods of `AsyncDelivery` need only `_settle`, so each message saves a second object."""
        return self
