"""The client's state of one `Subscribe` call: its deliveries, its credit and its unsent requests."""

import asyncio
import enum
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from . import v1
from ._connections import write
from ._message import duration

ACK_IDS_MAX = 1_000
# The time between checks of the leases, and the age from which one is extended. A delivery doesn't say how long its
# lease is, and the ack deadline may just have been lowered to its minimum of 1 s.
LEASE_TICK_SECONDS = 0.2
# The time within which all deliveries of a key batch arrive. Nodes close a stream that reads nothing for 30 s.
_ARRIVAL_SECONDS = 60
# The pause between the writes of a subscriber with prefetched messages. Fewer, larger acks cost both sides less.
_BUSY_WRITE_SECONDS = 0.003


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


OUTCOMES = {
    v1.Outcome.OUTCOME_DONE: Settled.DONE,
    v1.Outcome.OUTCOME_ALREADY_SETTLED: Settled.ALREADY_SETTLED,
    v1.Outcome.OUTCOME_LEASE_LOST: Settled.LEASE_LOST,
    v1.Outcome.OUTCOME_SEEKED: Settled.SEEKED,
}


@dataclass(slots=True)
class KeyBatch:
    """Consecutive deliveries of one ordering key. When one is nacked or lost, the broker revokes the later ones."""

    since: float
    revoked_from: int = sys.maxsize
    unsettled: int = 0


@dataclass(slots=True, eq=False)
class Lease:
    """A delivery that is prefetched, in a handler, or waiting for the outcome of its ack or nack."""

    stream: SubscribeStream
    wire: v1.Delivery
    number: int
    size: int
    since: float
    extend_at: float
    expires: float
    # When the application got it, or 0.
    started: float = 0
    key: tuple[int, str] | None = None
    batch: KeyBatch | None = None
    action: int | None = None
    # The nack without its ack id, and the place of the ack or nack among those of the subscriber.
    nack: v1.Nack | None = None
    turn: int = 0
    outcome: asyncio.Future[Settled] | None = None
    lost: bool = False
    # Its stream has settled it, but its handler still runs. The broker accepts an ack until it redelivers the message.
    is_returned: bool = False
    # It is extended beyond `extend_for`, until its worker settles it.
    is_held: bool = False
    # Both are set only with a dead-letter policy.
    may_crash: bool = False
    is_last_retry: bool = False
    answered: asyncio.Event | None = None
    # The stream that withholds its credit, because it was recalled and is still in the prefetch queue.
    withheld_at: SubscribeStream | None = None

    def is_valid(self) -> bool:
        revoked = self.batch is not None and self.number >= self.batch.revoked_from
        return self.stream.is_open and not self.lost and not revoked

    def is_kept(self) -> bool:
        """Returns true if the node has said that the lease outlasts the stream."""
        return self.wire.message.partition in self.stream.kept_partitions

    def revoke(self) -> None:
        """Marks this delivery, and the later ones of its key, as not to be handled."""
        self.lost = True
        if self.batch:
            self.batch.revoked_from = min(self.batch.revoked_from, self.number)


class SubscribeStream:
    def __init__(self) -> None:
        self.is_open = True
        # Looking up the running loop costs a system call.
        self.loop = asyncio.get_running_loop()
        self._is_granting = True
        self.leases: dict[str, Lease] = {}
        self.kept_partitions: set[int] = set()
        self._batches: dict[tuple[int, str], KeyBatch] = {}
        self._delivered = 0
        self._requests: list[v1.SubscribeRequest] = []
        # The next `Credit`, as plain numbers, which are faster to change.
        self._freed_messages = self._freed_bytes = self._taken = 0
        self._ending = False
        self._wake = asyncio.Event()

    def deliver(self, wire: v1.Delivery, now: float, ack_deadline: float) -> Lease:
        self._delivered += 1
        size = len(wire.message.message.data)
        lease = Lease(self, wire, self._delivered, size, now, now + LEASE_TICK_SECONDS, now + ack_deadline)
        self.leases[wire.ack_id] = lease
        if wire.key_order:
            lease.key = (wire.message.partition, wire.message.message.ordering_key)
            batch = self._batches.get(lease.key)
            if batch is None or wire.key_order == v1.KeyOrder.KEY_ORDER_FIRST:
                if batch:
                    # The broker starts a batch only after the previous one is settled or revoked.
                    batch.revoked_from = 0
                batch = self._batches[lease.key] = KeyBatch(lease.since)
            batch.unsettled += 1
            lease.batch = batch
        return lease

    def take(self, lease: Lease) -> None:
        """Reports that this delivery and all before it count as attempts if the stream ends."""
        self._taken = lease.number
        self._wake.set()

    def forget(self, lease: Lease) -> None:
        """Removes a settled delivery, and grants its credit again."""
        del self.leases[lease.wire.ack_id]
        if lease.batch and lease.key:
            lease.batch.unsettled -= 1
            is_finished = not lease.batch.unsettled and lease.batch.revoked_from == sys.maxsize
            if is_finished and self._batches.get(lease.key) is lease.batch:
                del self._batches[lease.key]
        self._freed_messages += 1
        self._freed_bytes += lease.size
        self._wake.set()

    def set_granting(self, is_granting: bool) -> None:
        """Withholds the credit of settled deliveries, or grants it again."""
        self._is_granting = is_granting
        self._wake.set()

    def end_credit(self) -> None:
        """Makes the node drop its unused credit, so that the deliveries that are released next don't come back."""
        self._is_granting = False
        self.send(v1.SubscribeRequest(credit=v1.Credit(ends=True)))

    def withhold_credit(self, lease: Lease) -> None:
        """Keeps back the credit that a delivery frees when it is settled, until `grant_withheld`."""
        lease.withheld_at = self
        self._freed_messages -= 1
        self._freed_bytes -= lease.size

    def grant_withheld(self, lease: Lease) -> None:
        self._freed_messages += 1
        self._freed_bytes += lease.size
        self._wake.set()

    def prune(self) -> None:
        """Drops revoked key batches of which no delivery can arrive any more."""
        oldest = time.monotonic() - _ARRIVAL_SECONDS
        self._batches = {key: it for key, it in self._batches.items() if it.unsettled or it.since > oldest}

    def settle(self, lease: Lease) -> None:
        """Sends a delivery's ack or nack."""
        if lease.nack is None:
            self._ack(lease.wire.ack_id)
        elif lease.nack.untouched:
            self._release(lease.wire.ack_id)
        else:
            request = v1.SubscribeRequest(nack=lease.nack)
            request.nack.ack_ids.append(lease.wire.ack_id)
            self.send(request)

    def _ack(self, ack_id: str) -> None:
        # Only the last request may take it: a nack revokes later messages of its key, so the order matters.
        if self._requests and 0 < len(self._requests[-1].ack.ack_ids) < ACK_IDS_MAX:
            self._requests[-1].ack.ack_ids.append(ack_id)
        else:
            self.send(v1.SubscribeRequest(ack=v1.Ack(ack_ids=[ack_id])))

    def _release(self, ack_id: str) -> None:
        last = self._requests[-1].nack if self._requests else v1.Nack()
        if last.untouched and len(last.ack_ids) < ACK_IDS_MAX:
            last.ack_ids.append(ack_id)
        else:
            self.send(v1.SubscribeRequest(nack=v1.Nack(ack_ids=[ack_id], untouched=True)))

    def extend(self, leases: list[Lease], ack_deadline: float) -> None:
        """Also schedules the next extension: three per ack deadline, so that a late one does no harm."""
        now = time.monotonic()
        for lease in leases:
            lease.extend_at, lease.expires = now + ack_deadline / 3 - LEASE_TICK_SECONDS, now + ack_deadline
        for first in range(0, len(leases), ACK_IDS_MAX):
            ack_ids = [lease.wire.ack_id for lease in leases[first : first + ACK_IDS_MAX]]
            self.send(v1.SubscribeRequest(extend=v1.Extend(ack_ids=ack_ids, ack_deadline=duration(ack_deadline))))

    def send_credit(self) -> None:
        credit, self._taken = v1.Credit(taken=self._taken), 0
        # The sums are negative for a moment if credit is withheld before it is freed.
        if self._is_granting and self._freed_messages > 0 and self._freed_bytes >= 0:
            credit.messages, credit.bytes = self._freed_messages, self._freed_bytes
            self._freed_messages = self._freed_bytes = 0
        if credit.messages or credit.taken:
            self.send(v1.SubscribeRequest(credit=credit))

    def send(self, request: v1.SubscribeRequest) -> None:
        self._requests.append(request)
        self._wake.set()

    def end(self) -> None:
        """Ends the call gracefully. If it were cancelled, the broker would assume a crash and count an attempt."""
        self._ending = True
        self._wake.set()

    async def write_to(self, call: Any, is_busy: Callable[[], bool]) -> None:
        while not self._ending or self._wake.is_set():
            await self._wake.wait()
            self.send_credit()
            self._wake.clear()
            requests, self._requests = self._requests, []
            for request in requests:
                await write(call, request)
            if is_busy():
                await asyncio.sleep(_BUSY_WRITE_SECONDS)
        await call.done_writing()
