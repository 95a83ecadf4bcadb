"""The batching publisher.

Each partition has one batch in flight, and the next one fills meanwhile. A batch keeps its producer id, epoch and
sequence through all attempts, so the broker recognises a retry. After a failed batch the partition continues in the
next epoch, which fences any attempt that is still in transit.
"""

import asyncio
import copy
import itertools
import secrets
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Self, Unpack

from . import _tracing, v1
from ._batch import encode_batch, message_id, partition_for_key
from ._cluster import Cluster
from ._credentials import log
from ._envelope import Sealer
from ._errors import QuorateError, check_range, error_for, from_result
from ._message import Message, MessageOptions, as_message, sealed, to_wire
from ._queue_full import QueueFullCause, explained_by
from ._refusal import is_message_refusal, refused_positions
from ._waiting import GRACE_SECONDS, Backoff, Tasks, time_limit

# Up to these limits the broker stores a `Publish` as one batch, so its valid messages succeed or fail together.
_DEDUPLICATED_MESSAGES_MAX = 1_000
_DEDUPLICATED_BYTES_MAX = 256 << 10
# The messages of a batch fail together, so their deadlines differ by at most this much.
_DEADLINE_SPREAD_SECONDS = 1
# A call needs several turns of the event loop to get under way, so a caller that sends in a loop yields this often.
_MESSAGES_PER_TURN = 32
_PAUSED_KEYS_MAX = 10_000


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
    full: QueueFullCause
    # Its `publish` has given up, or its key was paused. It isn't sent any more, and no flush waits for it.
    is_dropped: bool = False


@dataclass
class _PartitionQueue:
    queued: deque[_Queued] = field(default_factory=deque)
    in_flight: list[_Queued] = field(default_factory=list)
    # Looking up the running loop costs a system call.
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    full: QueueFullCause = field(default_factory=QueueFullCause)
    sending: bool = False
    epoch: int = 0
    sequence: int = 0
    accepted: int = 0
    settled: int = 0

    def awaited(self) -> Iterator[_Queued]:
        return (entry for entry in itertools.chain(self.in_flight, self.queued) if not entry.is_dropped)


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
        pause_keys_on_failure: bool,
    ) -> None:
        check_range("batch_messages", batch_messages, 1, 10_000)
        check_range("batch_bytes", batch_bytes, 1, 8 << 20)
        check_range("buffer_bytes", buffer_bytes, 1, 1 << 40)
        check_range("timeout", timeout, 0.001, 86_400)
        self._cluster, self._topic, self._timeout = cluster, topic, timeout
        self._batch_messages, self._batch_bytes, self._buffer_bytes = batch_messages, batch_bytes, buffer_bytes
        self._sealer, self._pauses_keys = sealer, pause_keys_on_failure
        self._paused_keys: set[str] = set()
        self._all_keys_are_paused = False
        # The partitions for messages without a key, and the placement from which they were chosen.
        self._available: list[int] = []
        self._available_in: v1.TopicPlacement | None = None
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

    async def publish(
        self, data: object, *, timeout: float | None = None, **options: Unpack[MessageOptions]
    ) -> Published:
        """Publishes data or a `Message`, and waits until it is on disk on a majority of the replicas.

        `timeout` replaces the publisher's. A message that is still queued when the call ends is never sent.
        """
        timeout = self._timeout if timeout is None else timeout
        check_range("timeout", timeout, 0.001, 86_400)
        accept = self._accept_in_span if _tracing.settings.spans else self._accept
        entry = await accept(as_message(data, options), timeout)
        # The message may wait behind a batch with a later deadline.
        seconds = entry.deadline - time.monotonic() + GRACE_SECONDS
        timer = asyncio.get_running_loop().call_later(seconds, self._time_out, entry, timeout)
        try:
            return await entry.receipt
        except asyncio.CancelledError:
            self._drop(entry)
            raise
        finally:
            timer.cancel()

    async def send(self, data: object, **options: Unpack[MessageOptions]) -> asyncio.Future[Published]:
        """Queues a message, and returns a future of its outcome. Waits only while the buffer is full."""
        accept = self._accept_in_span if _tracing.settings.spans else self._accept
        return (await accept(as_message(data, options), None)).receipt

    def resume_keys(self, *keys: str) -> None:
        """Accepts messages with these paused ordering keys again. Without arguments, it resumes all keys."""
        self._paused_keys.difference_update(keys)
        if not keys:
            self._paused_keys.clear()
            self._all_keys_are_paused = False

    async def flush(self) -> None:
        """Waits for the messages queued so far. Raises the first failure of a `send` since the last flush."""
        self._cluster.refuse_inherited()
        async with self._admission:
            targets = [(queue, queue.accepted) for queue in self._queues.values()]
        while any(queue.settled < target and any(queue.awaited()) for queue, target in targets):
            await self._await_progress()
        error, self._unreported = self._unreported, None
        if error:
            raise error

    async def close(self) -> None:
        """Refuses further messages, and flushes."""
        if self._cluster.is_inherited():
            return
        self._closed = True
        try:
            await self.flush()
        finally:
            if not any(any(queue.awaited()) for queue in self._queues.values()):
                await self._tasks.cancel()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _await_progress(self) -> None:
        self._progress.clear()
        await self._progress.wait()

    async def _accept_in_span(self, message: Message, timeout: float | None) -> _Queued:
        message = copy.copy(message)
        message.attributes, end = _tracing.start_send_span(self._topic, message.attributes)
        try:
            entry = await self._accept(message, timeout)
        except BaseException as error:
            end(error)
            raise
        entry.receipt.add_done_callback(lambda it: end(asyncio.CancelledError() if it.cancelled() else it.exception()))
        return entry

    async def _accept(self, message: Message, timeout: float | None) -> _Queued:
        """Queues a message. Only `publish` gives a `timeout`: `send` waits for space in the buffer without a limit."""
        self._cluster.refuse_inherited()
        deadline = timeout and time.monotonic() + timeout
        if self._closed:
            raise error_for("CLIENT_CLOSED", "the publisher is closed")
        topic, size = self._cluster.topics.get(self._topic), _size(message)
        is_full = self._buffered + size > self._buffer_bytes
        if self._admitting or self._sealer or is_full or topic is None or _check_fit(topic, message):
            with explained_by(lambda: (queue.full for queue in self._queues.values())):
                async with time_limit(timeout, f"queueing a message for {self._topic}") if timeout else nullcontext():
                    topic, message = await self._admit(message)
            size = _size(message)
        if self._pauses_keys and (paused := self._check_key(message.ordering_key)):
            raise paused
        partition = self._partition(topic, message)
        queue = self._queues[topic.topic_id, partition]
        receipt: asyncio.Future[Published] = queue.loop.create_future()
        entry = _Queued(message, size, deadline or time.monotonic() + self._timeout, receipt, not timeout, queue.full)
        queue.queued.append(entry)
        queue.accepted += 1
        self._buffered += size
        if not queue.sending:
            queue.sending = True
            self._tasks.spawn(self._drain(topic, partition, queue)).add_done_callback(partial(self._log_loss, queue))
        if queue.accepted % _MESSAGES_PER_TURN == 0 and timeout is None:
            await asyncio.sleep(0)
        return entry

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
                    topic = self._cluster.topics.get(self._topic) or await self._look_up()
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

    async def _look_up(self) -> v1.TopicPlacement:
        async with time_limit(self._timeout, f"looking up the topic {self._topic}"):
            return await self._cluster.topic(self._topic)

    def _check_key(self, key: str) -> QuorateError | None:
        if key and (self._all_keys_are_paused or key in self._paused_keys):
            return QuorateError("KEY_PAUSED", f"ordering key {key!r} is paused after a failure; call resume_keys")
        return None

    def _partition(self, topic: v1.TopicPlacement, message: Message) -> int:
        if message.partition is not None:
            return message.partition
        if key := message.ordering_key or message.deduplication_id:
            return partition_for_key(topic.topic_id, key, len(topic.partitions))
        if topic is not self._available_in:
            with_leader = [it.partition for it in topic.partitions if it.leader_node_id]
            self._available, self._available_in = with_leader or list(range(len(topic.partitions))), topic
        # Stay with a partition while its next batch is filling: small batches cost more.
        partition = self._available[self._round_robin % len(self._available)]
        if len(self._queues[topic.topic_id, partition].queued) % self._batch_messages:
            return partition
        self._round_robin += 1
        return self._available[self._round_robin % len(self._available)]

    async def _drain(self, topic: v1.TopicPlacement, partition: int, queue: _PartitionQueue) -> None:
        while queue.queued:
            cut = self._cut(queue.queued)
            queue.in_flight = [entry for entry in cut if not entry.is_dropped]
            while queue.in_flight:
                queue.in_flight = await self._send_batch(topic, partition, queue)
            queue.settled += len(cut)
            self._buffered -= sum(entry.size for entry in cut)
            self._progress.set()
        queue.sending = False
        queue.full.clear()

    async def _send_batch(self, topic: v1.TopicPlacement, partition: int, queue: _PartitionQueue) -> list[_Queued]:
        """Gives the messages in flight their outcomes. Returns those that must be sent again instead."""
        batch = queue.in_flight
        try:
            results = await self._store(topic, partition, queue, batch)
        except QuorateError as error:
            if positions := refused_positions(error, [entry.message for entry in batch]):
                return self._fail_refused(queue, error, positions)
            self._fail(queue, batch, error)
        except Exception as error:  # noqa: BLE001 - every receipt needs an outcome
            self._fail(queue, batch, QuorateError("INTERNAL", repr(error), maybe_executed=True))
        else:
            queue.full.clear()
            refused = []
            for entry, result in zip(batch, results, strict=True):
                if not isinstance(result, Published):
                    self._reject(entry, result)
                    refused.append(entry)
                elif not entry.receipt.done():
                    entry.receipt.set_result(result)
            if refused:
                self._pause_keys([entry for entry in refused if not entry.is_dropped])
        return []

    def _fail_refused(self, queue: _PartitionQueue, error: QuorateError, positions: set[int]) -> list[_Queued]:
        """Fails the messages in flight at these positions, and returns those that can be sent again."""
        self._fail(queue, [queue.in_flight[position] for position in sorted(positions)], error)
        remaining, failed_keys = [], set[str]()
        for position, entry in enumerate(queue.in_flight):
            key = entry.message.ordering_key
            if entry.is_dropped or position in positions:
                failed_keys.add(key)
            elif key in failed_keys and (paused := self._check_key(key)):
                self._reject(entry, paused)
            else:
                remaining.append(entry)
        return remaining

    def _log_loss(self, queue: _PartitionQueue, drain: asyncio.Task[None]) -> None:
        if drain.cancelled() and (count := sum(entry.reported_by_flush for entry in queue.awaited())):
            log.error("%d messages for %s may be lost: close the publisher before its event loop", count, self._topic)

    def _fail(self, queue: _PartitionQueue, batch: list[_Queued], error: QuorateError) -> None:
        queue.epoch, queue.sequence = queue.epoch + 1, 0
        for entry in batch:
            self._reject(entry, error)
        self._pause_keys([entry for entry in batch if not entry.is_dropped])

    def _reject(self, entry: _Queued, error: QuorateError) -> None:
        error = entry.full.explain(error)
        if entry.reported_by_flush:
            self._unreported = self._unreported or error
        if not entry.receipt.done():
            entry.receipt.set_exception(replace(error))
            # Keeps asyncio from logging each receipt that isn't awaited.
            entry.receipt.exception()

    def _time_out(self, entry: _Queued, timeout: float) -> None:
        if not entry.receipt.done():
            was_sent = any(it is entry for queue in self._queues.values() for it in queue.in_flight)
            self._reject(entry, QuorateError("DEADLINE_EXCEEDED", f"not stored within {timeout:.3g} s", was_sent, True))
            self._drop(entry)

    def _drop(self, entry: _Queued) -> None:
        entry.is_dropped = True
        self._pause_keys([entry])
        self._progress.set()

    def _pause_keys(self, failed: list[_Queued]) -> None:
        if not self._pauses_keys:
            return
        self._paused_keys.update(filter(None, (entry.message.ordering_key for entry in failed)))
        if len(self._paused_keys) > _PAUSED_KEYS_MAX:
            self._paused_keys.clear()
            self._all_keys_are_paused = True
        for queue in self._queues.values():
            for entry in queue.queued:
                if not entry.is_dropped and (paused := self._check_key(entry.message.ordering_key)):
                    entry.is_dropped = True
                    self._reject(entry, paused)

    def _cut(self, queued: deque[_Queued]) -> list[_Queued]:
        batch = [first := queued.popleft()]
        size, plain = first.size, first.message.deduplication_id is None
        messages_max = self._batch_messages if plain else min(self._batch_messages, _DEDUPLICATED_MESSAGES_MAX)
        bytes_max = self._batch_bytes if plain else min(self._batch_bytes, _DEDUPLICATED_BYTES_MAX)
        keys = {first.message.ordering_key} if self._pauses_keys and not plain else None
        while queued and len(batch) < messages_max and (queued[0].message.deduplication_id is None) == plain:
            size += queued[0].size
            if size > bytes_max or abs(queued[0].deadline - first.deadline) > _DEADLINE_SPREAD_SECONDS:
                break
            if keys and (key := queued[0].message.ordering_key):
                # `Publish` could refuse the key's previous message, and still store this one.
                if key in keys:
                    break
                keys.add(key)
            batch.append(queued.popleft())
        return batch

    async def _store(
        self, topic: v1.TopicPlacement, partition: int, queue: _PartitionQueue, batch: list[_Queued]
    ) -> Sequence[Published | QuorateError]:
        messages, backoff = [entry.message for entry in batch], Backoff(batch[0].deadline - time.monotonic())
        if not backoff.remaining():
            raise QuorateError("DEADLINE_EXCEEDED", "not sent within its timeout", retryable=True)
        while True:
            self._cluster.current(topic)
            try:
                if messages[0].deduplication_id is None:
                    return await self._append(topic, partition, queue, messages, backoff.remaining())
                return await self._publish_deduplicated(topic, partition, queue, messages, backoff.remaining())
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
        reply = await self._cluster.call(
            request, v1.PublishStreamResponse, prefer=leader, timeout=timeout, check=check, on_error=queue.full.observe
        )
        queue.sequence += len(messages)
        topic_id, first, duplicate = topic.topic_id, reply.appended.base_offset, reply.appended.duplicate
        return [Published(topic_id, partition, offset, duplicate) for offset in range(first, first + len(messages))]

    async def _publish_deduplicated(
        self, topic: v1.TopicPlacement, partition: int, queue: _PartitionQueue, messages: list[Message], timeout: float
    ) -> list[Published | QuorateError]:
        """Uses `Publish`: the leader may drop duplicates, so these messages can't have sequence numbers."""
        results: list[v1.PublishResult] = []

        def check(response: v1.PublishResponse) -> None:
            errors = [from_result(result.error) for result in response.results if result.HasField("error")]
            if error := next((it for it in errors if not is_message_refusal(it)), None):
                error.maybe_executed |= len(errors) < len(messages)
                raise error
            results[:] = response.results
            if errors:
                # Only single messages were refused. `call` adds whether an earlier attempt may have been stored.
                raise errors[0]

        request = v1.PublishRequest(topic=topic.name, partition=partition, messages=map(to_wire, messages))
        leader = self._cluster.leader(topic.name, partition)
        in_doubt = False
        try:
            await self._cluster.call(
                request, v1.PublishResponse, prefer=leader, timeout=timeout, check=check, on_error=queue.full.observe
            )
        except QuorateError as error:
            if not results or not is_message_refusal(error):
                raise
            in_doubt = error.maybe_executed
        return [
            replace(from_result(it.error), maybe_executed=in_doubt)
            if it.HasField("error")
            else Published(topic.topic_id, it.published.partition, it.published.offset, it.published.duplicate)
            for it in results
        ]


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
