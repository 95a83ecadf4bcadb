"""Sends a subscriber's acks and nacks, on their streams or through any node, and applies the outcomes."""

import asyncio
from collections.abc import Iterable, Sequence

from . import v1
from ._credentials import log
from ._errors import QuorateError
from ._kept_leases import KeptLeases, call_unary
from ._message import duration
from ._subscribe_stream import ACK_IDS_MAX, OUTCOMES, Lease, Settled, SubscribeStream
from ._waiting import Tasks
lazy from ._consumer import Consumer

# Looking up a value of an enum is too slow to do for each message.
_ACK, _NACK = v1.Action.ACTION_ACK, v1.Action.ACTION_NACK
_UNKNOWN = v1.Outcome.OUTCOME_UNKNOWN
_LOST = (Settled.LEASE_LOST, Settled.SEEKED)


class Settler:
    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        # The open streams, and the values of `_kept`.
        self.streams: set[SubscribeStream] = set()
        self._kept: dict[int, KeptLeases] = {}
        self.unconfirmed = self._turns = 0
        self._rerouted: list[Lease] = []
        self._is_ending = False
        self._kept_calls, self._acks = Tasks(), Tasks()

    def end_streams(self) -> None:
        """Has all unsettled deliveries redelivered. Those that the application has got count as failed attempts."""
        self._is_ending = True
        for stream in self.streams:
            self.return_kept(stream.leases.values())
            stream.end()

    async def cancel(self) -> None:
        await self._kept_calls.cancel()
        await self._acks.cancel()

    def settle(self, lease: Lease, nack: v1.Nack | None) -> asyncio.Future[Settled]:
        """Sends a nack, or an ack for `None`, unless the delivery has one already."""
        if lease.outcome is not None:
            return lease.outcome
        lease.outcome = lease.stream.loop.create_future()
        lease.action = _ACK if nack is None else _NACK
        self.unconfirmed += 1
        self._turns += 1
        lease.nack, lease.turn = nack, self._turns
        if nack is not None:
            lease.revoke()
        if not lease.stream.is_open or lease.is_returned:
            self._settle_without_stream(lease)
        else:
            if nack is not None and not nack.untouched and not nack.error:
                self._consumer.guard.note_silent_nack(lease)
            lease.stream.settle(lease)
        return lease.outcome

    def apply(self, stream: SubscribeStream, settlements: Iterable[v1.Settlement]) -> None:
        for settlement in settlements:
            lease = stream.leases.get(settlement.ack_id)
            if lease is None:
                continue
            outcome = OUTCOMES.get(settlement.outcome)
            if outcome in _LOST:
                lease.revoke()
            if lease.answered:
                lease.answered.set()
            if settlement.action == lease.action:
                stream.forget(lease)
                if outcome is not None:
                    self._resolve(lease, outcome)
                elif settlement.outcome == _UNKNOWN and (lease.action == _NACK or lease.is_kept()):
                    # A stream with forwarding doesn't say whether the next leader has the lease.
                    self._move_to_unary_calls(lease)
                else:
                    self._settle_without_stream(lease)
            elif settlement.outcome == _UNKNOWN and lease.is_kept():
                lease.extend_at = 0

    def remove(self, stream: SubscribeStream) -> None:
        """Handles the end of a stream. Its leases end with it, unless they are kept."""
        stream.is_open = False
        self.streams.remove(stream)
        kept = []
        for lease in stream.leases.values():
            if lease.answered:
                lease.answered.set()
            if lease.is_kept():
                kept.append(lease)
            elif lease.action is not None:
                self._settle_without_stream(lease)
        for lease in sorted(kept, key=lambda it: it.turn):
            self._move_to_unary_calls(lease)
        self.return_kept(kept)
        self._consumer.changed.set()

    def return_kept(self, leases: Iterable[Lease]) -> None:
        """Nacks the kept deliveries that the application won't get or settle. They would wait for their deadlines."""
        for lease in leases:
            if lease.is_kept() and not lease.started:
                self.settle(lease, v1.Nack(untouched=True))
            elif lease.is_kept() and self._is_ending:
                self.settle(lease, v1.Nack(pause=duration(0)))

    def _resolve(self, lease: Lease, outcome: Settled | QuorateError) -> None:
        assert lease.outcome is not None
        if isinstance(outcome, Settled):
            lease.outcome.set_result(outcome)
        else:
            lease.outcome.set_exception(outcome)
            # `run` doesn't await outcomes, and `_acknowledge` logs the failure once for all its deliveries.
            lease.outcome.exception()
        self.unconfirmed -= 1
        if self._consumer.is_stopping:
            self._consumer.changed.set()

    def _settle_without_stream(self, lease: Lease) -> None:
        """Sends an ack through any node. A nack is needless: the message is redelivered anyway."""
        if lease.action == _NACK:
            self._resolve(lease, Settled.LEASE_LOST)
            return
        self._rerouted.append(lease)
        if len(self._rerouted) == 1:
            self._acks.spawn(self._acknowledge())

    async def _acknowledge(self) -> None:
        leases, self._rerouted = self._rerouted, []
        failure = QuorateError("CLIENT_CLOSED", "the subscriber was closed", maybe_executed=True)
        try:
            while leases:
                ack_ids = [lease.wire.ack_id for lease in leases[:ACK_IDS_MAX]]
                request = v1.SubscribeRequest(ack=v1.Ack(ack_ids=ack_ids))
                settlements = await self._call(request)
                for lease, settlement in zip(leases, settlements, strict=False):
                    self._resolve(lease, OUTCOMES.get(settlement.outcome, Settled.LEASE_LOST))
                del leases[:ACK_IDS_MAX]
        except QuorateError as error:
            failure = error
        finally:
            if leases:
                log.warning("%d acks of %s are unconfirmed: %s", len(leases), self._consumer.name, failure)
            for lease in leases:
                self._resolve(lease, failure)

    def _move_to_unary_calls(self, lease: Lease) -> None:
        partition = lease.wire.message.partition
        if partition not in self._kept:
            self._kept[partition] = KeptLeases(partition)
            self.streams.add(self._kept[partition])
            self._kept_calls.spawn(self._serve_kept(partition))
        self._kept[partition].add(lease)

    async def _serve_kept(self, partition: int) -> None:
        """Sends a partition's requests in their order. If one fails despite its retries, the leases count as lost."""
        kept = self._kept[partition]
        try:
            while kept.leases:
                request = await kept.next_request()
                self.apply(kept, await self._call(request))
        except QuorateError as error:
            log.warning("leases of %s in partition %d are lost: %s", self._consumer.name, partition, error)
            for ack_id in request.ack.ack_ids:
                self._resolve(kept.leases.pop(ack_id), error)
        finally:
            del self._kept[partition]
            kept.kept_partitions.clear()
            self.remove(kept)

    async def _call(self, request: v1.SubscribeRequest) -> Sequence[v1.Settlement]:
        return await call_unary(self._consumer.cluster, self._consumer.name, request, self._consumer.ack_deadline)
