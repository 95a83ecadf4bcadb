"""A subscriber's side of the protocol: one `Subscribe` call per leader, the prefetch, and lease extension."""

import asyncio
import math
import time
from collections import defaultdict, deque
from collections.abc import Iterable
from contextlib import suppress

from . import v1
from ._cluster import Cluster
from ._connections import read_buffered as read
from ._consumer_name import consumer_name_or_default
from ._crash_guard import CrashGuard
from ._credentials import log
from ._errors import QuorateError, check_range, from_result
from ._message import duration
from ._settler import Settler
from ._subscribe_stream import LEASE_TICK_SECONDS, Lease, SubscribeStream
from ._waiting import Backoff, Tasks, is_cancelling
lazy from ._worker import Worker

# How long each step of closing waits, once the handlers have had their time.
END_SECONDS = 5
_SETTINGS_INTERVAL_SECONDS = 30


class Consumer:
    def __init__(
        self,
        cluster: Cluster,
        subscription: str,
        outstanding_messages: int,
        outstanding_bytes: int,
        extend_for: float,
        reconnect_timeout: float,
        consumer_name: str | None,
    ) -> None:
        check_range("outstanding_messages", outstanding_messages, 1, 100_000)
        check_range("outstanding_bytes", outstanding_bytes, 1, 1 << 40)
        self.cluster, self.name = cluster, subscription
        self.outstanding_messages, self._outstanding_bytes = outstanding_messages, outstanding_bytes
        self.extend_for, self._reconnect_timeout = extend_for, reconnect_timeout
        self._consumer_name = consumer_name
        self.ack_deadline = 0.0
        self.owner: object = None
        self.workers: list[Worker] = []
        self.guard = CrashGuard(outstanding_messages)
        self.changed = asyncio.Event()
        self.is_stopping = self._is_paused = False
        self.error: Exception | None = None
        self.topic = v1.TopicPlacement()
        self._partitions = 0
        self._settler = Settler(self)
        self._streams, self.settle = self._settler.streams, self._settler.settle
        self._prefetched: deque[Lease] = deque()
        self._starting = asyncio.Lock()
        self._lookup: asyncio.Task[None] | None = None
        self._calls, self._background = Tasks(), Tasks()

    async def start(self) -> None:
        self.cluster.refuse_inherited()
        async with self._starting:
            if self._partitions or self.is_stopping:
                return
            # The lookup has its own task, so that `stop` can end it during an outage.
            self._lookup = asyncio.create_task(self._look_up())
            try:
                await self._lookup
            except asyncio.CancelledError:
                if is_cancelling() or not self.is_stopping:
                    raise
            if not self.is_stopping:
                self.cluster.map_listeners.add(self._assign_new_partitions)
                self._assign_new_partitions()
                self._background.spawn(self._keep_leases())
                self._background.spawn(self._follow_settings())

    def stop(self) -> None:
        """Takes no more deliveries, and releases those that the application hasn't got."""
        self.is_stopping = True
        self.cluster.map_listeners.discard(self._assign_new_partitions)
        if self._lookup:
            self._lookup.cancel()
        self._prefetched.clear()
        for stream in self._streams:
            stream.end_credit()
            for lease in stream.leases.values():
                if not lease.started:
                    self.release(lease)
        self.changed.set()

    def set_paused(self, is_paused: bool) -> None:
        """While no handler can start, deliveries are released without new credit, so that other workers get them."""
        self._is_paused = is_paused
        for stream in self._streams:
            stream.set_granting(not is_paused and not self.is_stopping)
        while is_paused and self._prefetched:
            self.release(self.take())

    def fail(self, error: Exception) -> None:
        if not self.error:
            log.error("subscriber of %s has stopped: %s", self.name, error)
            self.error = error
        self.stop()

    async def close(self, timeout: float) -> None:
        deadline = time.monotonic() + timeout
        await asyncio.gather(*(worker.close(timeout) for worker in self.workers))
        with suppress(TimeoutError):
            async with asyncio.timeout(max(deadline - time.monotonic(), END_SECONDS)):
                while self._settler.unconfirmed:
                    await self.await_change()
        self._settler.end_streams()
        with suppress(TimeoutError):
            async with asyncio.timeout(END_SECONDS):
                while self._streams:
                    await self.await_change()
        await self._calls.cancel()
        await self._settler.cancel()
        await self._background.cancel()

    async def await_change(self) -> None:
        self.changed.clear()
        await self.changed.wait()

    def peek(self) -> Lease | None:
        """Returns the next prefetched delivery that is still leased."""
        while self._prefetched:
            lease = self._prefetched[0]
            if lease.is_valid() and time.monotonic() < lease.expires:
                return lease
            self.release(self.take())
        return None

    def take(self) -> Lease:
        """Removes the delivery that `peek` has returned. From now on, a crash costs it an attempt."""
        lease = self._prefetched.popleft()
        lease.stream.take(lease)
        if lease.withheld_at:
            lease.withheld_at.grant_withheld(lease)
        return lease

    async def announce(self, lease: Lease, timeout: float) -> None:
        """Waits until the node has the stream's earlier acks, and knows that this delivery is taken."""
        self.guard.announcements = max(self.guard.announcements - 1, 0)
        if lease.is_valid():
            # A node handles requests in order, so the answer to an extension confirms all earlier ones.
            lease.answered = asyncio.Event()
            lease.stream.send_credit()
            lease.stream.extend([lease], self.ack_deadline)
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await lease.answered.wait()

    async def was_lost(self, lease: Lease) -> bool:
        """Asks the broker whether a delivery has merely lost its lease, as opposed to a seek or an ack."""
        extend = v1.Extend(ack_ids=[lease.wire.ack_id], ack_deadline=duration(self.ack_deadline))
        request = v1.ModifyAckDeadlineRequest(subscription=self.name, extend=extend)
        response = await self.cluster.call(request, v1.ModifyAckDeadlineResponse)
        return response.settlements[0].outcome == v1.Outcome.OUTCOME_LEASE_LOST

    def release(self, lease: Lease) -> None:
        self.settle(lease, v1.Nack(untouched=True))

    def _assign_new_partitions(self) -> None:
        with suppress(QuorateError):  # The streams report a deleted topic.
            count = len(self.cluster.current(self.topic).partitions)
            new, self._partitions = range(self._partitions, count), count
            self._assign(new)

    def _assign(self, partitions: Iterable[int]) -> None:
        by_leader = defaultdict(list)
        for partition in partitions:
            by_leader[self.cluster.leader(self.topic.name, partition)].append(partition)
        for group in by_leader.values():
            self._calls.spawn(self._consume(group))

    async def _consume(self, partitions: list[int]) -> None:
        """Keeps a stream open for these partitions. When a leader moves, the stream's node forwards to the new one."""
        backoff = Backoff(self._reconnect_timeout, f"subscriber of {self.name}")
        try:
            while not self.is_stopping:
                try:
                    await self._receive(partitions, backoff)
                except QuorateError as error:
                    if self.is_stopping:
                        return
                    if error.reason in ("TOPIC_NOT_FOUND", "PARTITION_NOT_FOUND"):
                        # Unless the topic is gone from a current map, the node's metadata was only lagging.
                        await self.cluster.try_refresh()
                        self.cluster.current(self.topic)
                        error.retryable = True
                    await backoff.wait(error)
        except Exception as error:  # noqa: BLE001 - `run` or the iteration raises it
            self.fail(error)

    async def _receive(self, partitions: list[int], backoff: Backoff) -> None:
        credit = v1.Credit(
            messages=max(self.outstanding_messages * len(partitions) // self._partitions, 1),
            bytes=max(self._outstanding_bytes * len(partitions) // self._partitions, 1),
        )
        opening = v1.SubscribeRequest.Open(
            subscription=self.name,
            partitions=partitions,
            credit=credit,
            has_store=True,
            partition_errors=True,
            keeps_leases=True,
            recalls=True,
        )
        # The process may have been forked since the client was made.
        opening.consumer_name = consumer_name_or_default(self._consumer_name)
        leader = self.cluster.leader(self.topic.name, partitions[0])
        request = v1.SubscribeRequest(open=opening)
        async with self.cluster.stream(request, v1.SubscribeResponse, backoff, leader) as call:
            stream = SubscribeStream()
            stream.set_granting(not self._is_paused)
            if self.is_stopping:
                stream.end_credit()
            self._streams.add(stream)
            writer = self._background.spawn(stream.write_to(call, self._is_busy))
            try:
                while True:
                    response: v1.SubscribeResponse = await read(call)
                    if response.HasField("ended"):
                        self._end_partition(stream, partitions, response.ended)
                    elif response.HasField("recall"):
                        self._release_recalled(stream, response.recall.ack_ids)
                    else:
                        self._dispatch(stream, response)
                        backoff.reset()
            finally:
                writer.cancel()
                self._prefetched = deque(lease for lease in self._prefetched if lease.stream is not stream)
                self._settler.remove(stream)

    def _is_busy(self) -> bool:
        """Returns true if writes may be delayed: more acks follow soon, and no handler waits for a write."""
        return bool(self._prefetched) and not self.guard.announcements

    def _end_partition(self, stream: SubscribeStream, partitions: list[int], ended: v1.PartitionEnded) -> None:
        """Gives a partition without a leader its own stream, which fails after the reconnect timeout."""
        leases = [lease for lease in stream.leases.values() if lease.wire.message.partition == ended.partition]
        if ended.leases_kept:
            stream.kept_partitions.add(ended.partition)
            self._settler.return_kept(leases)
            if ended.error.reason == "DRAINING":
                # The node ends all partitions and then the stream, so they move to the next stream together.
                return
        if partitions == [ended.partition]:
            raise from_result(ended.error)
        if ended.partition in partitions:
            partitions.remove(ended.partition)
            if not ended.leases_kept:
                for lease in leases:
                    lease.revoke()
            self._assign([ended.partition])

    def _release_recalled(self, stream: SubscribeStream, ack_ids: Iterable[str]) -> None:
        """Returns the deliveries that the node asks for, unless they have started."""
        prefetched = set(self._prefetched)
        for ack_id in ack_ids:
            lease = stream.leases.get(ack_id)
            if lease is None or lease.started or lease.action is not None:
                continue
            # A redelivery that waits for the handler of its message is running, although it hasn't started itself.
            if any(worker.is_running(lease) for worker in self.workers):
                continue
            if lease in prefetched:
                # It stays in the queue until its turn. With its credit, a busy worker's queue could grow without limit.
                stream.withhold_credit(lease)
            self.release(lease)

    def _dispatch(self, stream: SubscribeStream, response: v1.SubscribeResponse) -> None:
        now = time.monotonic()
        for wire in response.deliveries.deliveries:
            delivered = stream.deliver(wire, now, self.ack_deadline)
            if wire.delivery_attempt > 1:
                self.guard.note_redelivery(delivered)
            for worker in self.workers:
                if worker.claim(delivered):
                    break
            else:
                if self.is_stopping or self._is_paused:
                    self.release(delivered)
                else:
                    self._prefetched.append(delivered)
                    self.changed.set()
        self._settler.apply(stream, response.settlements.settlements)

    async def _look_up(self) -> None:
        backoff = Backoff(math.inf if self._reconnect_timeout == math.inf else 0, f"subscriber of {self.name}")
        while True:
            try:
                topic = await self._read_settings()
                await self.cluster.refresh()
                self.topic = await self.cluster.topic(topic)
                return
            except QuorateError as error:
                await backoff.wait(error)

    async def _read_settings(self) -> str:
        """Applies the subscription's current settings, and returns its topic."""
        request = v1.GetSubscriptionRequest(name=self.name, without_status=True)
        subscription = (await self.cluster.call(request, v1.GetSubscriptionResponse)).subscription
        self.ack_deadline = subscription.ack_deadline.ToMilliseconds() / 1000
        self.guard.set_max_attempts(subscription.dead_letter_policy.max_delivery_attempts)
        return subscription.topic

    async def _follow_settings(self) -> None:
        while True:
            await asyncio.sleep(_SETTINGS_INTERVAL_SECONDS)
            for stream in self._streams:
                stream.prune()
            with suppress(QuorateError):  # The streams report outages and a deleted subscription.
                await self._read_settings()

    async def _keep_leases(self) -> None:
        while True:
            await asyncio.sleep(LEASE_TICK_SECONDS)
            now = time.monotonic()
            for worker in self.workers:
                worker.supervise(now)
            for stream in self._streams:
                due = [it for it in stream.leases.values() if it.extend_at <= now and it.action is None]
                stream.extend([lease for lease in due if self._keeps(lease, now)], self.ack_deadline)
            self.peek()
            # A slot may have become free, or an isolation may have timed out.
            self.changed.set()

    def _keeps(self, lease: Lease, now: float) -> bool:
        """Returns true if a lease is to be extended, and otherwise ends it when its time has come."""
        if not lease.started:
            # A subscriber that takes nothing must not withhold its prefetched messages for good.
            if lease.lost or now >= min(lease.expires, lease.since + self.extend_for + self.ack_deadline):
                self.release(lease)
            return not lease.lost
        # The application gets a whole ack deadline even without `extend_for`, however long the message was prefetched.
        is_shortened = lease.expires + LEASE_TICK_SECONDS < lease.started + self.ack_deadline
        if now < lease.started + self.extend_for or is_shortened or lease.is_held:
            return not lease.lost
        if now >= lease.expires:
            # The broker sends no notice of an expired lease.
            lease.revoke()
        return False
