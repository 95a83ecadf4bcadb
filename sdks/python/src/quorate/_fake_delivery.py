"""Made-up deliveries, with which a test calls a handler without a broker. `quorate.testing` exports them."""

import asyncio
from typing import Literal, Unpack

from . import v1
from ._blocking import Delivery
from ._delivery import AsyncDelivery
from ._message import MessageOptions, ReceivedMessage, as_message, to_wire
from ._subscribe_stream import Settled

Outcome = Literal["ack", "nack", "dead_letter", "release"]


class AsyncFakeDelivery(AsyncDelivery):
    """A made-up delivery for an `async def` handler. `data` and `options` are those of `publish`.

    To make up other attributes, such as `topic` or `offset`, assign them.

    Attributes:
        outcome: The name of the first method with which the handler has settled it. `None`: the handler has called
            none, so `run` would acknowledge the message after a return, and nack it after an exception.
        error: The text that the handler has given to `nack` or `dead_letter`.
    """

    _is_fake = True

    def __init__(
        self,
        data: object,
        *,
        attempt: int = 1,
        last_error: str = "",
        lease_lost: bool = False,
        **options: Unpack[MessageOptions],
    ) -> None:
        message = as_message(data, options)
        wire = v1.ReceivedMessage(
            message=to_wire(message), message_id="fake", topic="fake", partition=message.partition or 0
        )
        wire.publish_time.GetCurrentTime()
        ReceivedMessage.__init__(self, wire)

        self.subscription = "fake"
        self.attempt = attempt
        self.last_error = last_error
        self.outcome: Outcome | None = None
        self.error = ""
        self._is_lost = lease_lost

    @property
    def lease_lost(self) -> bool:
        """The value that the test has given. If it is true, settling returns `Settled.LEASE_LOST`."""
        return self._is_lost

    def _settle(self, nack: v1.Nack | None) -> asyncio.Future[Settled]:
        if self.outcome is None:
            self.outcome = _outcome_of(nack)
            self.error = "" if nack is None else nack.error

        settled: asyncio.Future[Settled] = asyncio.get_running_loop().create_future()
        settled.set_result(Settled.LEASE_LOST if self._is_lost else Settled.DONE)
        return settled


class FakeDelivery(Delivery):
    """A made-up delivery for a blocking handler. It has the arguments and attributes of `AsyncFakeDelivery`."""

    def __init__(
        self,
        data: object,
        *,
        attempt: int = 1,
        last_error: str = "",
        lease_lost: bool = False,
        **options: Unpack[MessageOptions],
    ) -> None:
        fake = AsyncFakeDelivery(data, attempt=attempt, last_error=last_error, lease_lost=lease_lost, **options)
        super().__init__(fake)
        self._fake = fake

    @property
    def outcome(self) -> Outcome | None:
        """The name of the first method with which the handler has settled it, or `None`."""
        return self._fake.outcome

    @property
    def error(self) -> str:
        """The text that the handler has given to `nack` or `dead_letter`."""
        return self._fake.error


def _outcome_of(nack: v1.Nack | None) -> Outcome:
    if nack is None:
        return "ack"
    if nack.untouched:
        return "release"
    return "dead_letter" if nack.dead_letter else "nack"
