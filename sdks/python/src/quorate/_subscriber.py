"""The subscriber: one `Subscribe` call per leader, prefetching, lease extension, and the handler loop."""

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Self

from . import v1
from ._cluster import Cluster
from ._connections import read
from ._credentials import log
from ._envelope import Opener
from ._errors import QuorateError, check_range, describe, error_for, from_result, truncate
from ._handler import Handler
from ._message import ReceivedMessage, Seconds, duration, seconds
from ._subscribe_stream import ACK_IDS_MAX, OUTCOMES, Lease, Settled, SubscribeStream
from ._tracing import process_span
from ._waiting import Backoff, Tasks, is_cancelling

_ERROR_BYTES_MAX = 512
# How long a closing subscriber waits for the broker to end its streams.
_END_SECONDS = 5


class AsyncDelivery(ReceivedMessage):
    """A message from a subscription. Only the first call that settles it counts; later ones return its outcome.

    Attributes:
        attempt: 1 for the first delivery.
        last_error: The error of the message's last nack, if any.
    """

    def __init__(self, subscriber: "AsyncSubscriber", lease: Lease) -> None:
        super().__init__(lease.wire.message)
        self.attempt = lease.wire.delivery_attempt
        self.last_error = lease.wire.last_error
        self.subscription = subscriber._name
        self._subscriber, self._cluster, self._lease = subscriber, subscriber._cluster, lease

    async def ack(self) -> Settled:
        """Acknowledges the message, and waits until that is durable."""
        return await asyncio.shield(self._subscriber._settle(self._lease, None))

    async def nack(self, error: str = "", *, delay: Seconds | None = None) -> Settled:
        """Counts a failed attempt. The next one follows after `delay`, or as the retry policy says."""
        check_range("delay", seconds(delay or 0), 0, 12 * 3600)
        nack = v1.Nack(error=truncate(error, _ERROR_BYTES_MAX), pause=duration(delay))
        return await asyncio.shield(self._subscriber._settle(self._lease, nack))

    async def dead_letter(self, error: str = "") -> Settled:
        """Moves the message to the dead-letter topic without further attempts. Without such a topic, this is a nack."""
        nack = v1.Nack(error=truncate(error, _ERROR_BYTES_MAX), dead_letter=True)
        return await asyncio.shield(self._subscriber._settle(self._lease, nack))

    async def release(self) -> Settled:
        """Returns the message for immediate redelivery, without counting an attempt."""
        return await asyncio.shield(self._subscriber._settle(self._lease, v1.Nack(untouched=True)))


class AsyncSubscriber:
    """Receives the messages of a subscription, and extends their leases. From `client.subscriber`.

    Call `run` with a handler, or iterate over it in a `with` block and settle each delivery yourself.
    """

    def __init__(
        self,
        cluster: Cluster,
        subscription: str,
        outstanding_messages: int,
        outstanding_bytes: int,
        extend_for: float,
        reconnect_timeout: float,
        shutdown_timeout: float,
        opener: Opener | None,
    ) -> None:
        check_range("outstanding_messages", outstanding_messages, 1, 100_000)
        check_range("outstanding_bytes", outstanding_bytes, 1, 1 << 40)
        self._cluster, self._name = cluster, subscription
        self._outstanding_messages, self._outstanding_bytes = outstanding_messages, outstanding_bytes
        self._extend_for, self._reconnect_timeout = extend_for, reconnect_timeout
        self._shutdown_timeout, self._opener = shutdown_timeout, opener
        self._topic = v1.TopicPlacement()
        self._partitions = 0
        self._streams: set[SubscribeStream] = set()
        self._prefetched: deque[Lease] = deque()
        # The ordering keys that have a running handler, with the deliveries that wait for it.
        self._key_queues: dict[tuple[int, str], deque[Lease]] = {}
        self._running = self._waiting_for_key = 0
        self._unconfirmed = 0
        self._rerouted: list[Lease] = []
        self._changed = asyncio.Event()
        self._starting = asyncio.Lock()
        self._stopping = False
        self._error: Exception | None = None
        self._closing: asyncio.Task[None] | None = None
        self._handlers, self._calls, self._background = Tasks(), Tasks(), Tasks()

    async def run(self, handler: Callable[[AsyncDelivery], object], concurrency: int = 8) -> None:
        """Calls `handler` for each message, at most `concurrency` at a time, until `stop` or cancellation.

        A return acknowledges the message, and an exception nacks it, unless the handler has settled it. A handler that
        isn't a coroutine function runs in a thread. In an ordered subscription, each key has one handler at a time.
        A message that the keyring can't open is nacked without a call. The subscriber is closed at the end.
        """
        check_range("concurrency", concurrency, 1, 10_000)
        call = Handler(handler, concurrency)
        try:
            await self.start()
            while not self._stopping:
                # A message is taken only when a handler is free, so that until then it costs no attempt.
                if self._running < concurrency and (lease := self._take()):
                    if self._admit(lease):
                        self._running += 1
                        self._handlers.spawn(self._work(call, lease))
                else:
                    await self._await_change()
        finally:
            await self.close()
            call.close()
        if self._error:
            raise self._error

    async def start(self) -> None:
        """Starts to prefetch. `run`, iteration and `with` call this."""
        async with self._starting:
            if self._partitions or self._stopping:
                return
            request = v1.GetSubscriptionRequest(name=self._name, without_status=True)
            subscription = (await self._cluster.call(request, v1.GetSubscriptionResponse)).subscription
            await self._cluster.refresh()
            self._topic = await self._cluster.topic(subscription.topic)
            if not self._stopping:
                self._cluster.map_listeners.add(self._assign_new_partitions)
                self._assign_new_partitions()
                self._background.spawn(self._extend_leases(subscription.ack_deadline.ToMilliseconds() / 1000))

    def stop(self) -> None:
        """Ends `run` or the iteration, and returns prefetched messages without an attempt. A handler may call this."""
        self._stopping = True
        self._cluster.map_listeners.discard(self._assign_new_partitions)
        for stream in self._streams:
            stream.grants_credit = False
        for queue in (*self._key_queues.values(), self._prefetched):
            while queue:
                self._release(queue.popleft())
        self._changed.set()

    async def close(self) -> None:
        """Stops, and waits up to `shutdown_timeout` for running handlers and for the confirmation of acks.

        Messages that are still unsettled then are redelivered, and count as a failed attempt.
        """
        self.stop()
        self._closing = self._closing or asyncio.create_task(self._shut_down())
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
        while not self._stopping:
            if lease := self._take():
                delivery = AsyncDelivery(self, lease)
                try:
                    if self._opener:
                        await delivery._open(self._opener)
                except asyncio.CancelledError:
                    self._release(lease)
                    raise
                return delivery
            await self._await_change()
        raise self._error or StopAsyncIteration

    async def _await_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _shut_down(self) -> None:
        deadline = time.monotonic() + self._shutdown_timeout
        await self._handlers.wait(self._shutdown_timeout)
        await self._handlers.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(max(deadline - time.monotonic(), _END_SECONDS)):
                while self._unconfirmed:
                    await self._await_change()
        for stream in self._streams:
            stream.end()
        with suppress(TimeoutError):
            async with asyncio.timeout(_END_SECONDS):
                while self._streams:
                    await self._await_change()
        await self._calls.cancel()
        await self._background.cancel()

    def _take(self) -> Lease | None:
        while self._prefetched:
            lease = self._prefetched.popleft()
            lease.stream.take(lease)
            if lease.is_valid():
                return lease
            self._release(lease)
        return None

    def _admit(self, lease: Lease) -> bool:
        """Returns true if a handler may start. Otherwise queues the delivery behind the handler of its key."""
        if lease.key is None:
            return True
        if lease.key not in self._key_queues:
            self._key_queues[lease.key] = deque()
            return True
        # Busy keys must not use up the credit. A released first message would come back at once, so it is kept.
        is_first = lease.wire.key_order == v1.KeyOrder.KEY_ORDER_FIRST
        if is_first or self._waiting_for_key < self._outstanding_messages // 2:
            self._waiting_for_key += 1
            self._key_queues[lease.key].append(lease)
        else:
            self._release(lease)
        return False

    async def _work(self, handler: Handler, lease: Lease) -> None:
        try:
            await self._handle(handler, lease)
            if lease.key is None:
                return
            queue = self._key_queues[lease.key]
            while queue:
                self._waiting_for_key -= 1
                await self._handle(handler, queue.popleft())
            del self._key_queues[lease.key]
        finally:
            self._running -= 1
            self._changed.set()

    async def _handle(self, handler: Handler, lease: Lease) -> None:
        if self._stopping or not lease.is_valid():
            self._release(lease)
            return
        delivery = AsyncDelivery(self, lease)
        try:
            if self._opener:
                await delivery._open(self._opener)
                if delivery.envelope_error:
                    raise delivery.envelope_error
            with process_span(delivery.topic, delivery.attributes):
                await handler(delivery)
        except (Exception, asyncio.CancelledError) as error:
            self._settle(lease, v1.Nack(error=describe(error, _ERROR_BYTES_MAX)))
            if is_cancelling():
                raise
            log.warning("handler of %s failed in attempt %d", self._name, delivery.attempt, exc_info=True)
        else:
            self._settle(lease, None)

    def _release(self, lease: Lease) -> None:
        self._settle(lease, v1.Nack(untouched=True))

    def _settle(self, lease: Lease, nack: v1.Nack | None) -> asyncio.Future[Settled]:
        """Sends a nack, or an ack for `None`, unless the delivery has one already."""
        if lease.outcome is not None:
            return lease.outcome
        lease.outcome = asyncio.get_running_loop().create_future()
        lease.action = v1.Action.ACTION_ACK if nack is None else v1.Action.ACTION_NACK
        self._unconfirmed += 1
        if nack is not None:
            lease.revoke()
        if not lease.stream.is_open:
            self._settle_without_stream(lease)
        elif nack is None:
            lease.stream.ack(lease.wire.ack_id)
        elif nack.untouched:
            lease.stream.release(lease.wire.ack_id)
        else:
            nack.ack_ids.append(lease.wire.ack_id)
            lease.stream.send(v1.SubscribeRequest(nack=nack))
        return lease.outcome

    def _resolve(self, lease: Lease, outcome: Settled | QuorateError) -> None:
        assert lease.outcome is not None
        if isinstance(outcome, Settled):
            lease.outcome.set_result(outcome)
        else:
            lease.outcome.set_exception(outcome)
            # `run` doesn't await outcomes, and `_acknowledge` logs the failure once for all its deliveries.
            lease.outcome.exception()
        self._unconfirmed -= 1
        if self._stopping:
            self._changed.set()

    def _settle_without_stream(self, lease: Lease) -> None:
        """Sends an ack through any node. A nack is needless: the message is redelivered anyway."""
        if lease.action == v1.Action.ACTION_NACK:
            self._resolve(lease, Settled.LEASE_LOST)
            return
        self._rerouted.append(lease)
        if len(self._rerouted) == 1:
            self._background.spawn(self._acknowledge())

    async def _acknowledge(self) -> None:
        def check(response: v1.AcknowledgeResponse) -> None:
            if any(it.outcome == v1.Outcome.OUTCOME_UNKNOWN for it in response.settlements):
                raise error_for("COMMIT_UNKNOWN", "the leader changed before the ack was confirmed")

        leases, self._rerouted = self._rerouted, []
        failure = QuorateError("CLIENT_CLOSED", "the subscriber was closed", maybe_executed=True)
        try:
            while leases:
                ack_ids = [lease.wire.ack_id for lease in leases[:ACK_IDS_MAX]]
                request = v1.AcknowledgeRequest(subscription=self._name, ack_ids=ack_ids)
                response = await self._cluster.call(request, v1.AcknowledgeResponse, check=check)
                for lease, settlement in zip(leases, response.settlements, strict=False):
                    self._resolve(lease, OUTCOMES.get(settlement.outcome, Settled.LEASE_LOST))
                del leases[:ACK_IDS_MAX]
        except QuorateError as error:
            failure = error
        finally:
            if leases:
                log.warning("%d acks of %s are unconfirmed: %s", len(leases), self._name, failure)
            for lease in leases:
                self._resolve(lease, failure)

    def _assign_new_partitions(self) -> None:
        with suppress(QuorateError):  # The streams report a deleted topic.
            count = len(self._cluster.current(self._topic).partitions)
            new, self._partitions = range(self._partitions, count), count
            self._assign(new)

    def _assign(self, partitions: Iterable[int]) -> None:
        by_leader = defaultdict(list)
        for partition in partitions:
            by_leader[self._cluster.leader(self._topic.name, partition)].append(partition)
        for group in by_leader.values():
            self._calls.spawn(self._consume(group))

    async def _consume(self, partitions: list[int]) -> None:
        """Keeps a stream open for these partitions. When a leader moves, the stream's node forwards to the new one."""
        backoff = Backoff(self._reconnect_timeout)
        try:
            while not self._stopping:
                try:
                    await self._receive(partitions, backoff)
                except QuorateError as error:
                    if self._stopping:
                        return
                    if error.reason in ("TOPIC_NOT_FOUND", "PARTITION_NOT_FOUND"):
                        # Unless the topic is gone from a current map, the node's metadata was only lagging.
                        await self._cluster.refresh()
                        self._cluster.current(self._topic)
                        error.retryable = True
                    await backoff.wait(error)
        except Exception as error:  # noqa: BLE001 - `run` or the iteration raises it
            self._error = self._error or error
            self.stop()

    async def _receive(self, partitions: list[int], backoff: Backoff) -> None:
        credit = v1.Credit(
            messages=max(self._outstanding_messages * len(partitions) // self._partitions, 1),
            bytes=max(self._outstanding_bytes * len(partitions) // self._partitions, 1),
        )
        opening = v1.SubscribeRequest.Open(
            subscription=self._name, partitions=partitions, credit=credit, has_store=True, partition_errors=True
        )
        leader = self._cluster.leader(self._topic.name, partitions[0])
        request = v1.SubscribeRequest(open=opening)
        async with self._cluster.stream(request, v1.SubscribeResponse, backoff, leader) as call:
            stream = SubscribeStream()
            stream.grants_credit = not self._stopping
            self._streams.add(stream)
            writer = self._background.spawn(stream.write_to(call, lambda: bool(self._prefetched)))
            try:
                while True:
                    response: v1.SubscribeResponse = await read(call)
                    if response.HasField("ended"):
                        self._split_off(stream, partitions, response.ended)
                    else:
                        self._dispatch(stream, response)
                        backoff.reset()
            finally:
                writer.cancel()
                stream.is_open = False
                self._streams.remove(stream)
                self._prefetched = deque(lease for lease in self._prefetched if lease.stream is not stream)
                for lease in stream.leases.values():
                    if lease.action is not None:
                        self._settle_without_stream(lease)
                self._changed.set()

    def _split_off(self, stream: SubscribeStream, partitions: list[int], ended: v1.PartitionEnded) -> None:
        """Gives a partition without a leader its own stream, which fails after the reconnect timeout."""
        if partitions == [ended.partition]:
            raise from_result(ended.error)
        if ended.partition in partitions:
            partitions.remove(ended.partition)
            for lease in stream.leases.values():
                if lease.wire.message.partition == ended.partition:
                    lease.revoke()
            self._assign([ended.partition])

    def _dispatch(self, stream: SubscribeStream, response: v1.SubscribeResponse) -> None:
        for wire in response.deliveries.deliveries:
            delivered = stream.deliver(wire)
            if self._stopping:
                self._release(delivered)
            else:
                self._prefetched.append(delivered)
                self._changed.set()
        for settlement in response.settlements.settlements:
            lease = stream.leases.get(settlement.ack_id)
            if lease is None:
                continue
            outcome = OUTCOMES.get(settlement.outcome)
            if outcome in (Settled.LEASE_LOST, Settled.SEEKED):
                lease.revoke()
            if settlement.action == lease.action:
                stream.forget(lease)
                if outcome is None:
                    self._settle_without_stream(lease)
                else:
                    self._resolve(lease, outcome)

    async def _extend_leases(self, ack_deadline: float) -> None:
        """Extends leases three times per ack deadline, so that one lost extension does no harm."""
        while True:
            await asyncio.sleep(ack_deadline / 3)
            now = time.monotonic()
            for stream in self._streams:
                stream.prune()
                ack_ids = []
                for ack_id, lease in stream.leases.items():
                    if lease.action is not None or lease.lost:
                        continue
                    if now - lease.since < self._extend_for:
                        ack_ids.append(ack_id)
                    elif now - lease.since >= self._extend_for + ack_deadline / 3:
                        # The lease is about to expire, and the broker sends no notice of that.
                        lease.revoke()
                for first in range(0, len(ack_ids), ACK_IDS_MAX):
                    extend = v1.Extend(
                        ack_ids=ack_ids[first : first + ACK_IDS_MAX], ack_deadline=duration(ack_deadline)
                    )
                    stream.send(v1.SubscribeRequest(extend=extend))
