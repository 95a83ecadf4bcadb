"""Transactions and half messages."""

import weakref
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Self, Unpack
lazy import copy

from . import _core
from ._delivery import AsyncDelivery, BaseDelivery, Delivery
from ._message import Message, MessageOptions, Seconds, as_message, seconds
from ._sync import _blocking, _Context, _forward
from ._tracing import call_span


@dataclass(frozen=True)
class Committed:
    """The result of a transaction.

    Attributes:
        message_ids: In the order of `publish`. `None`: the message is committed, but its offset isn't known.
        pending: The number of messages that the broker appends later, because their partitions have no leader.
        duplicate: An earlier attempt, or another transaction with the same id, was committed instead.
    """

    message_ids: list[str | None]
    pending: int
    duplicate: bool


# The id and the result of the transaction that has acknowledged a delivery. The core forgets a settled delivery's
# ack id, so the broker can't be asked whether a later transaction is a repeat.
_commits: weakref.WeakKeyDictionary[BaseDelivery, tuple[str, Committed]] = weakref.WeakKeyDictionary()


class AsyncTransaction:
    """Publishes to any topics and acknowledges deliveries, all or nothing. From `client.transaction`.

    A `with` block commits at its end, unless it raises. Nothing is sent before the commit.
    """

    def __init__(self, core: _core.Client, id: str | None) -> None:
        self._client, self._id = core, id or None
        self._messages: list[tuple[str, Message]] = []
        self._deliveries: dict[BaseDelivery, _core.Delivery] = {}
        self._sent: _core.Transaction | None = None
        self._is_held = False

    def publish(self, topic: str, data: object, **options: Unpack[MessageOptions]) -> None:
        """Adds a message. A transaction holds at most 1,000 messages and 4 MiB."""
        self._check_unsent()
        self._messages.append((topic, as_message(copy.copy(data) if isinstance(data, Message) else data, options)))

    def ack(self, delivery: AsyncDelivery) -> None:
        """Adds a delivery to acknowledge. All must belong to one subscription and one partition."""
        self._ack(delivery)

    async def commit(self) -> Committed:
        """Commits. After an error, calling it again is safe. `DELIVERY_LOST`: a message was already acknowledged."""
        if not self._sent and (earlier := self._earlier_commit()):
            return replace(earlier, duplicate=True)
        with self._span():
            committed = Committed(*await self._complete(is_held=False).commit())
        for delivery, lease in self._deliveries.items():
            # The commit has settled the message. This ack frees the subscriber's credit.
            lease.ack_later()
            if self._id:
                _commits[delivery] = self._id, committed
        return committed

    async def hold(
        self, *, check_topic: str = "", check_after: Seconds | None = None, expire_after: Seconds | None = None
    ) -> str:
        """Stores the messages as a half message, durable but invisible, and returns the handle for `client.decide`.

        While the decision is overdue, the broker publishes checks to `check_topic`, the first after `check_after`
        (30 s). It keeps the messages until the decision, or discards them after `expire_after` (at most 24 h).
        """
        check_after = None if check_after is None else seconds(check_after, "check_after")
        expire_after = None if expire_after is None else seconds(expire_after, "expire_after")
        with self._span():
            return await self._complete(is_held=True).hold(check_topic or None, check_after, expire_after)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, raised: object, /, *_: object) -> None:
        if raised is None and not self._sent and (self._messages or self._deliveries):
            await self.commit()

    def _check_unsent(self) -> None:
        if self._sent:
            raise RuntimeError("a transaction can't be changed after commit() or hold()")

    def _ack(self, delivery: BaseDelivery) -> None:
        self._check_unsent()
        if delivery._core is None:
            raise ValueError("a transaction can't acknowledge a fake delivery; test this handler with a cluster")
        self._deliveries[delivery] = delivery._core

    def _earlier_commit(self) -> Committed | None:
        """Returns the result of a transaction with this id that has acknowledged one of the deliveries."""
        found = (_commits[delivery] for delivery in self._deliveries if delivery in _commits)
        return next((committed for id, committed in found if id == self._id), None)

    def _complete(self, *, is_held: bool) -> _core.Transaction:
        if self._is_held != is_held:
            self._check_unsent()
        if not self._sent:
            self._sent = _core.Transaction(self._client, self._id, self._messages, list(self._deliveries.values()))
        self._is_held = is_held
        return self._sent

    def _span(self) -> AbstractContextManager[object]:
        subscription = next((delivery.subscription for delivery in self._deliveries), "")
        return call_span("send", self._messages[0][0] if self._messages else subscription)


class Transaction(_Context[AsyncTransaction]):
    __doc__ = AsyncTransaction.__doc__
    publish = _forward(AsyncTransaction.publish)
    commit = _blocking(AsyncTransaction.commit)
    hold = _blocking(AsyncTransaction.hold)

    def ack(self, delivery: Delivery) -> None:
        """Adds a delivery to acknowledge. All must belong to one subscription and one partition."""
        self._inner._ack(delivery)
