"""Made-up deliveries, with which a test calls a handler without a broker. `quorate.testing` exports them."""

from typing import Unpack

from ._delivery import AsyncDelivery, BaseDelivery, Delivery, Outcome, Settled
from ._message import MessageOptions, ReceivedMessage, as_message, made_up


class _Fake(BaseDelivery):
    def __init__(
        self,
        data: object,
        *,
        attempt: int = 1,
        attempts_left: int | None = None,
        last_error: str = "",
        lease_lost: bool = False,
        **options: Unpack[MessageOptions],
    ) -> None:
        ReceivedMessage.__init__(self, made_up(as_message(data, options)))
        self.subscription = "fake"
        self.attempt = attempt
        self.attempts_left = attempts_left
        self.last_error = last_error
        self.outcome: Outcome | None = None
        self.error = ""
        self._is_lost = lease_lost

    @property
    def lease_lost(self) -> bool:
        """The value that the test has given. If it is true, settling returns `Settled.LEASE_LOST`."""
        return self._is_lost

    async def _settle(self, action: Outcome, error: str = "", delay: float | None = None) -> str:
        if self.outcome is None:
            self.outcome, self.error = action, error
        return Settled.LEASE_LOST.value if self._is_lost else Settled.DONE.value


class AsyncFakeDelivery(_Fake, AsyncDelivery):
    """A made-up delivery for an `async def` handler. `data` and `options` are those of `publish`.

    To make up other attributes, such as `topic` or `offset`, assign them.

    Attributes:
        outcome: The name of the first method with which the handler has settled it. `None`: the handler has called
            none, so `run` would acknowledge the message after a return, and nack it after an exception.
        error: The text that the handler has given to `nack` or `dead_letter`.
    """


class FakeDelivery(_Fake, Delivery):
    """A made-up delivery for a blocking handler. It has the arguments and attributes of `AsyncFakeDelivery`."""
