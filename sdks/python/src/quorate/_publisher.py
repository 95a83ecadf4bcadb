"""The batching publisher.

Each partition has one batch in flight, and the next one fills meanwhile. A batch keeps its producer id, epoch and
sequence through all attempts, so the broker recognises a retry. After a failed batch the partition continues in the
next epoch, which fences any attempt that is still in transit.
"""

import asyncio
import secrets
import time
from collections import defaultdict, deque
from dataclasses import dataclass, field, replace
from typing import Self, Unpack

from . import v1
from ._batch import encode_batch, message_id, partition_for_key
from ._cluster import Cluster
from ._envelope import Sealer
from ._errors import QuorateError, check_range, error_for, from_result
from ._message import Message, MessageOptions, as_message, sealed, to_wire
from ._waiting import Backoff, Tasks

# Up to these limits the broker stores a `Publish` as one batch, so its messages succeed or fail together.
_DEDUPLICATED_MESSAGES_MAX = 1_000
_DEDUPLICATED_BYTES_MAX = 256 << 10
# A batch fails at the deadline of its oldest message, so it takes none whose deadline is much later.
_DEADLINE_SPREAD_SECONDS = 1
# A call needs several turns of the event loop to get under way, so a caller that sends in a loop yields this often.
_MESSAGES_PER_TURN = 32


@dataclass(frozen=True, slots=True)
class Published:
    """Where a message is stored. `duplicate`: an earlier attempt, or a message with its deduplication id, is there."""

    topic_id: int
    partition: int
    offset: int
    duplicate: bool

    @property
    def message_id(self) -> str:
        """The id that readers and subscribers see."""
        return message_id(self.topic_id, self.partition, self.offset)


@dataclass(slots=True)
class _Queued:
    message: Message
    size: int
    deadline: float
    receipt: asyncio.Future[Published]
    reported_by_flush: bool


@dataclass
class _PartitionQueue:
    queued: deque[_Queued] = field(default_factory=deque)
    sending: bool = False
    epoch: int = 0
    sequence: int = 0
    accepted: int = 0
    settled: int = 0


class AsyncPublisher:
    """Publishes to one topic in batches, and retries without storing a message twice. From `client.publisher`.

    The messages of a partition are stored in the order of the calls. A failure is a `QuorateError`. If its
    `maybe_executed` is true, the message may be stored, and publishing it again needs a deduplication id.
    """

    def __init__(
        self,
        cluster: Cluster,
        topic: str,
        batch_messages: int,
        batch_bytes: int,
        buffer_bytes: int,
        timeout: float,
        sealer: Sealer | None,
    ) -> None:
        check_range("batch_messages", batch_messages, 1, 10_000)
        check_range("batch_bytes", batch_bytes, 1, 8 << 20)
        check_range("buffer_bytes", buffer_bytes, 1, 1 << 40)
        check_range("timeout", timeout, 0.001, 86_400)
        self._cluster, self._topic, self._timeout = cluster, topic, timeout
        self._batch_messages, self._batch_bytes, self._buffer_bytes = batch_messages, batch_bytes, buffer_bytes
        self._sealer = sealer
        self._producer = 1 + secrets.randbelow((1 << 64) - 1)
        self._queues: defaultdict[tuple[int, int], _PartitionQueue] = defaultdict(_PartitionQueue)
        self._round_robin = secrets.randbelow(1_000)
        self._buffered = 0
        self._admission = asyncio.Lock()
        self._admitting = 0
        self._progress = asyncio.Event()
        self._unreported: QuorateError | None = None
        self._failed_lookup: QuorateError | None = None
        self._tasks = Tasks()
        self._closed = False

    async def publish(self, data: object, **options: Unpack[MessageOptions]) -> Published:
        """Publishes data or a `Message`, and waits until it is on disk on a majority of the replicas."""
        return await (await self._accept(as_message(data, options), reported_by_flush=False))

    async def send(self, data: object, **options: Unpack[MessageOptions]) -> asyncio.Future[Published]:
        """Queues a message, and returns a future of its outcome. Waits only while the buffer is full."""
        return await self._accept(as_message(data, options), reported_by_flush=True)

    async def flush(self) -> None:
        """Waits for the messages queued so far. Raises the first failure of a `send` since the last flush."""
        async with self._admission:
            targets = [(queue, queue.accepted) for queue in self._queues.values()]
        while any(queue.settled < target for queue, target in targets):
            await self._await_progress()
        error, self._unreported = self._unreported, None
        if error:
            raise error

    async def close(self) -> None:
        """Refuses further messages, and flushes."""
        self._closed = True
        await self.flush()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _await_progress(self) -> None:
        self._progress.clear()
        await self._progress.wait()

    async def _accept(self, message: Message, *, reported_by_flush: bool) -> asyncio.Future[Published]:
        if self._closed:
            raise error_for("CLIENT_CLOSED", "the publisher is closed")
        topic, size = self._cluster.topics.get(self._topic), _size(message)
        is_full = self._buffered + size > self._buffer_bytes
        if self._admitting or self._sealer or is_full or topic is None or _check_fit(topic, message):
            topic, message = await self._admit(message)
            size = _size(message)
        partition = self._partition(topic, message)
        queue = self._queues[topic.topic_id, partition]
        receipt: asyncio.Future[Published] = asyncio.get_running_loop().create_future()
        queue.queued.append(_Queued(message, size, time.monotonic() + self._timeout, receipt, reported_by_flush))
        queue.accepted += 1
        self._buffered += size
        if not queue.sending:
            queue.sending = True
            self._tasks.spawn(self._drain(topic, partition, queue))
        if queue.accepted % _MESSAGES_PER_TURN == 0:
            await asyncio.sleep(0)
        return receipt

    async def _admit(self, message: Message) -> tuple[v1.TopicPlacement, Message]:
        """Waits for earlier calls, the topic's placement, the message's envelope, and space in the buffer."""
        earlier_failure = self._failed_lookup
        self._admitting += 1
        try:
            # The lock is fair, so concurrent calls keep their order while one of them waits.
            async with self._admission:
                if self._failed_lookup and self._failed_lookup is not earlier_failure:
                    # This call waited behind the lookup. Repeating it for each would add up their timeouts.
                    raise replace(self._failed_lookup)
                try:
                    topic = await self._cluster.topic(self._topic)
                except QuorateError as failure:
                    failure.maybe_executed = False
                    self._failed_lookup = failure
                    raise
                message = await sealed(message, self._topic, self._sealer)
                if _check_fit(topic, message):
                    # The topic may have been changed a moment ago.
                    await self._cluster.refresh()
                    topic = self._cluster.current(topic)
                    if error := _check_fit(topic, message):
                        raise error
                while self._buffered and self._buffered + _size(message) > self._buffer_bytes:
                    await self._await_progress()
                return topic, message
        finally:
            self._admitting -= 1

    def _partition(self, topic: v1.TopicPlacement, message: Message) -> int:
        if message.partition is not None:
            return message.partition
        if key := message.ordering_key or message.deduplication_id:
            return partition_for_key(topic.topic_id, key, len(topic.partitions))
        # Stay with a partition while its next batch is filling: small batches cost more.
        count = len(topic.partitions)
        if len(self._queues[topic.topic_id, self._round_robin % count].queued) % self._batch_messages == 0:
            self._round_robin += 1
        return self._round_robin % count

    async def _drain(self, topic: v1.TopicPlacement, partition: int, queue: _PartitionQueue) -> None:
        while queue.queued:
            batch = self._cut(queue.queued)
            try:
                results = await self._store(topic, partition, queue, batch)
            except QuorateError as error:
                self._fail(queue, batch, error)
            except Exception as error:  # noqa: BLE001 - every receipt needs an outcome
                self._fail(queue, batch, QuorateError("INTERNAL", repr(error), maybe_executed=True))
            else:
                for entry, result in zip(batch, results, strict=True):
                    if not entry.receipt.done():
                        entry.receipt.set_result(result)
            queue.settled += len(batch)
            self._buffered -= sum(entry.size for entry in batch)
            self._progress.set()
        queue.sending = False

    def _fail(self, queue: _PartitionQueue, batch: list[_Queued], error: QuorateError) -> None:
        queue.epoch, queue.sequence = queue.epoch + 1, 0
        for entry in batch:
            if entry.reported_by_flush:
                self._unreported = self._unreported or error
            if not entry.receipt.done():
                entry.receipt.set_exception(replace(error))
                # Keeps asyncio from logging each receipt that isn't awaited.
                entry.receipt.exception()

    def _cut(self, queued: deque[_Queued]) -> list[_Queued]:
        batch = [first := queued.popleft()]
        size, plain = first.size, first.message.deduplication_id is None
        messages_max = self._batch_messages if plain else min(self._batch_messages, _DEDUPLICATED_MESSAGES_MAX)
        bytes_max = self._batch_bytes if plain else min(self._batch_bytes, _DEDUPLICATED_BYTES_MAX)
        while queued and len(batch) < messages_max and (queued[0].message.deduplication_id is None) == plain:
            size += queued[0].size
            if size > bytes_max or queued[0].deadline > first.deadline + _DEADLINE_SPREAD_SECONDS:
                break
            batch.append(queued.popleft())
        return batch

    async def _store(
        self, topic: v1.TopicPlacement, partition: int, queue: _PartitionQueue, batch: list[_Queued]
    ) -> list[Published]:
        messages, backoff = [entry.message for entry in batch], Backoff(batch[0].deadline - time.monotonic())
        if not backoff.remaining():
            raise QuorateError("DEADLINE_EXCEEDED", f"not sent within {self._timeout} s", retryable=True)
        while True:
            self._cluster.current(topic)
            try:
                if messages[0].deduplication_id is None:
                    return await self._append(topic, partition, queue, messages, backoff.remaining())
                return await self._publish_deduplicated(topic, partition, messages, backoff.remaining())
            except QuorateError as error:
                if error.maybe_executed:
                    raise
                if error.reason in ("TOPIC_NOT_FOUND", "PARTITION_NOT_FOUND"):
                    # Unless the topic is gone from a current map, the node's metadata was only lagging.
                    await self._cluster.refresh()
                elif error.reason in ("SEQUENCE_GAP", "UNKNOWN_PRODUCER"):
                    # The partition has forgotten this producer.
                    queue.epoch, queue.sequence = queue.epoch + 1, 0
                else:
                    raise
                await backoff.wait(replace(error, retryable=True))

    async def _append(
        self, topic: v1.TopicPlacement, partition: int, queue: _PartitionQueue, messages: list[Message], timeout: float
    ) -> list[Published]:
        def check(response: v1.PublishStreamResponse) -> None:
            if not response.HasField("appended"):
                raise from_result(response.error)

        stamp = (self._producer, queue.epoch, queue.sequence)
        batch = encode_batch(messages, topic.topic_id, partition, int(time.time() * 1000), stamp)
        # On the wire, a stream with one request and one response is a unary call.
        request = v1.PublishStreamRequest(sequence=1, topic_id=topic.topic_id, partition=partition, batch=batch)
        leader = self._cluster.leader(topic.name, partition)
        reply = await self._cluster.call(request, v1.PublishStreamResponse, prefer=leader, timeout=timeout, check=check)
        queue.sequence += len(messages)
        topic_id, first, duplicate = topic.topic_id, reply.appended.base_offset, reply.appended.duplicate
        return [Published(topic_id, partition, offset, duplicate) for offset in range(first, first + len(messages))]

    async def _publish_deduplicated(
        self, topic: v1.TopicPlacement, partition: int, messages: list[Message], timeout: float
    ) -> list[Published]:
        """Uses `Publish`: the leader may drop duplicates, so these messages can't have sequence numbers."""

        def check(response: v1.PublishResponse) -> None:
            if failed := [result.error for result in response.results if result.HasField("error")]:
                error = from_result(failed[0])
                error.maybe_executed |= len(failed) < len(messages)
                raise error

        request = v1.PublishRequest(topic=topic.name, partition=partition, messages=map(to_wire, messages))
        leader = self._cluster.leader(topic.name, partition)
        reply = await self._cluster.call(request, v1.PublishResponse, prefer=leader, timeout=timeout, check=check)
        stored = [result.published for result in reply.results]
        return [Published(topic.topic_id, it.partition, it.offset, it.duplicate) for it in stored]


def _size(message: Message) -> int:
    """Returns an upper estimate: a character has up to four bytes."""
    size = len(message.data) + 4 * len(message.ordering_key) + 32
    for name, value in message.attributes.items():
        size += 4 * (len(name) + len(value) + 1)
    return size


def _check_fit(topic: v1.TopicPlacement, message: Message) -> QuorateError | None:
    if len(message.data) > topic.max_message_bytes:
        text = f"the data has {len(message.data)} bytes; topic {topic.name!r} allows {topic.max_message_bytes}"
        return error_for("MESSAGE_TOO_LARGE", text)
    if message.partition is not None and message.partition not in range(len(topic.partitions)):
        text = f"partition is {message.partition}; topic {topic.name!r} has 0 to {len(topic.partitions) - 1}"
        return error_for("PARTITION_NOT_FOUND", text)
    return None
