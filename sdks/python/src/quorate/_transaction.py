"""Transactions and half messages."""

from dataclasses import dataclass
from typing import Self, Unpack

from . import v1
from ._admin import request_id
from ._cluster import Cluster
from ._delivery import AsyncDelivery
from ._errors import QuorateError
from ._message import MessageOptions, Seconds, as_message, duration, to_wire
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


class AsyncTransaction:
    """Publishes to any topics and acknowledges deliveries, all or nothing. From `client.transaction`.

    A `with` block commits at its end, unless it raises. Nothing is sent before the commit.
    """

    def __init__(self, cluster: Cluster, id: str | None) -> None:
        self._cluster = cluster
        # Without the flag, a node of 0.5.0 can accept a delay beyond the retention, and lose the message.
        self._request = v1.CommitTransactionRequest(transaction_id=id or request_id(), refuse_long_delays=True)
        self._deliveries: list[AsyncDelivery] = []
        self._was_sent = self._in_doubt = False
        self._response: v1.CommitTransactionResponse | None = None

    def publish(self, topic: str, data: object, **options: Unpack[MessageOptions]) -> None:
        """Adds a message. A transaction holds at most 1,000 messages and 4 MiB."""
        self._check_unsent()
        message = as_message(data, options)
        self._request.messages.add(topic=topic, partition=message.partition, message=to_wire(message))

    def ack(self, delivery: AsyncDelivery) -> None:
        """Adds a delivery to acknowledge. All must belong to one subscription and one partition."""
        self._check_unsent()
        if delivery._is_fake:
            raise ValueError("a transaction can't acknowledge a fake delivery; test this handler with a cluster")
        subscription = delivery.subscription
        if self._request.subscription not in ("", subscription):
            raise ValueError(f"the transaction acknowledges deliveries of {self._request.subscription}, not of others")
        self._request.subscription = subscription
        self._deliveries.append(delivery)

    async def commit(self) -> Committed:
        """Commits. After an error, calling it again is safe. `DELIVERY_LOST`: a message was already acknowledged."""
        response = await self._send(None)
        for delivery in self._deliveries:
            # The commit has settled the message. This ack frees the subscriber's credit.
            delivery._consumer.settle(delivery._lease, None)
        return Committed([it.message_id or None for it in response.published], response.pending, response.duplicate)

    async def hold(
        self, *, check_topic: str = "", check_after: Seconds | None = None, expire_after: Seconds | None = None
    ) -> str:
        """Stores the messages as a half message, durable but invisible, and returns the handle for `client.decide`.

        While the decision is overdue, the broker publishes checks to `check_topic`, the first after `check_after`
        (30 s). It keeps the messages until the decision, or discards them after `expire_after` (at most 24 h).
        """
        hold = v1.Hold(
            check_topic=check_topic,
            check_after=duration(check_after, "check_after"),
            expire_after=duration(expire_after, "expire_after"),
        )
        return (await self._send(hold)).handle

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, raised: object, /, *_: object) -> None:
        if raised is None and not self._was_sent and (self._request.messages or self._deliveries):
            await self.commit()

    def _check_unsent(self) -> None:
        if self._was_sent:
            raise RuntimeError("a transaction can't be changed after commit() or hold()")

    async def _send(self, hold: v1.Hold | None) -> v1.CommitTransactionResponse:
        if self._request.HasField("hold") != (hold is not None):
            self._check_unsent()
        if hold is not None:
            self._request.hold.CopyFrom(hold)
        if not self._was_sent:
            for delivery in self._deliveries:
                delivery._is_transacted = True
                self._request.ack_ids.append(delivery._lease.wire.ack_id)
        if self._response is None:
            leader = next((self._cluster.leader(it.topic, it.partition) for it in self._deliveries), None)
            # Set before the call, which may be cancelled.
            was_in_doubt, self._was_sent, self._in_doubt = self._in_doubt, True, True
            try:
                with call_span("send", next((it.topic for it in self._request.messages), self._request.subscription)):
                    self._response = await self._cluster.call(
                        self._request, v1.CommitTransactionResponse, prefer=leader
                    )
            except QuorateError as error:
                self._in_doubt = error.maybe_executed = error.maybe_executed or was_in_doubt
                raise
        return self._response
