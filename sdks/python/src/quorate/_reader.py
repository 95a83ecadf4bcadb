"""The reader: a topic's log, without state on the broker."""

import asyncio
import copy
import random
import weakref
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Self

from . import v1
from ._batch import message_id
from ._cluster import Cluster
from ._connections import UnreadTimer, read
from ._credentials import log
from ._envelope import Opener
from ._errors import QuorateError, error_for
from ._message import ReceivedMessage, Start, position
from ._waiting import Backoff, Tasks, time_limit
from ._zone import Zone, read_ends

# How often a reader with a zone reconsiders its choice of replicas.
_REROUTE_SECONDS = 0.5


class AsyncReader:
    """Iterates over a topic's messages, in order within each partition. From `client.reader`.

    After a failover it resumes without a gap or a repeat. It stops fetching when it is closed or dropped.
    """

    def __init__(self, fetcher: Fetcher) -> None:
        self._fetcher, self._cluster = fetcher, fetcher.cluster
        weakref.finalize(self, _abandon, fetcher).atexit = False

    @property
    def positions(self) -> dict[int, int]:
        """The next offset of each partition. To resume, give it to a new reader with the same `start`."""
        return dict(self._fetcher.positions)

    async def start(self) -> None:
        """Fixes what "latest" and the end of the log are, and starts to fetch. Iteration and `with` call this."""
        await self._fetcher.start()

    async def close(self) -> None:
        """Stops fetching, and ends the iteration."""
        if not self._cluster.is_inherited():
            await self._fetcher.close()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ReceivedMessage:
        return await self._fetcher.next()


def _abandon(fetcher: Fetcher) -> None:
    if fetcher.loop and fetcher.cluster.is_open():
        with suppress(RuntimeError):  # The event loop is closed.
            fetcher.loop.call_soon_threadsafe(fetcher.stop)


class Fetcher:
    """A reader's streams and buffer. Its tasks don't refer to the reader, so that dropping the reader can end them."""

    def __init__(
        self,
        cluster: Cluster,
        topic: str,
        start: Start,
        positions: Mapping[int, int],
        partitions: Iterable[int] | None,
        filter: str,
        stop_at_end: bool,
        reconnect_timeout: float,
        opener: Opener | None,
        zone: str | None,
    ) -> None:
        self._opener = opener
        self.cluster, self._name, self._start = cluster, topic, position(start)
        self._filter, self._stop_at_end, self._reconnect_timeout = filter, stop_at_end, reconnect_timeout
        self._chosen = None if partitions is None else list(partitions)
        self._zone = Zone(cluster, zone, self._chosen) if zone else None
        # The start offsets that lay beyond their partition's end. Only a reader with a zone needs them.
        self._beyond_end: dict[int, int] = {}
        self._topic: v1.TopicPlacement | None = None
        self._partitions = 0
        # The next offsets for the application, and for the streams, which are ahead by the buffered responses.
        # JSON turns the partitions of stored positions into strings.
        self.positions = {int(partition): offset for partition, offset in positions.items()}
        self._fetched = dict(self.positions)
        self.loop: asyncio.AbstractEventLoop | None = None
        self._ends: dict[int, int] = {}
        self._buffer: deque[v1.ReceivedMessage] = deque()
        self._changed = asyncio.Event()
        self._error: Exception | None = None
        self._closed = False
        self._tasks = Tasks()

    async def start(self) -> None:
        self.cluster.refuse_inherited()
        if self._topic is not None or self._closed:
            return
        await self.cluster.refresh()
        topic = await self.cluster.topic(self._name)
        partitions = list(range(len(topic.partitions))) if self._chosen is None else self._chosen
        if self._start.HasField("latest") and self._chosen is None and 0 in self.positions:
            # A reader from "latest" has a position for each partition of its time, so the others were added since.
            self._start = position("earliest")
        if partitions and (self._zone or self._stop_at_end or self._start.HasField("latest")):
            async with time_limit(self.cluster.timeout, f"finding the end of {self._name}"):
                self._ends = await self._find_ends(partitions)
        if self._start.HasField("latest"):
            self.positions, self._fetched = self._ends | self.positions, self._ends | self._fetched
        if self._zone:
            starts = {it: self._fetched.get(it, self._start.offset) for it in partitions}
            self._beyond_end = {it: offset for it, offset in starts.items() if offset > self._ends[it]}
            await self._zone.connect(self._name)
        if self._topic is not None or self._closed:
            return  # Another task has started or closed the reader meanwhile.
        self._topic, self._partitions = topic, len(topic.partitions)
        self.loop = asyncio.get_running_loop()
        self._spawn(topic, partitions, self._start)
        if self._chosen is None and not self._stop_at_end:
            self.cluster.map_listeners.add(self._follow_new_partitions)
            self._follow_new_partitions()

    def stop(self) -> None:
        self._closed = True
        self.cluster.map_listeners.discard(self._follow_new_partitions)
        self._changed.set()
        self._tasks.abort()
        if self._zone:
            self._zone.checks.abort()

    async def close(self) -> None:
        self.stop()
        await self._tasks.wait()
        if self._zone:
            await self._zone.checks.wait()

    async def next(self) -> ReceivedMessage:
        await self.start()
        while not self._closed:
            if self._buffer:
                message = ReceivedMessage(self._buffer[0])
                if self._opener:
                    # The message stays in the buffer meanwhile, in case this call is cancelled or another one takes it.
                    await message._open(self._opener)
                    if not self._buffer or self._buffer[0] is not message._wire:
                        continue
                self._buffer.popleft()
                self.positions[message.partition] = message.offset + 1
                if not self._buffer:
                    self._changed.set()
                return message
            if self._error or not self._tasks:
                await self.close()
            else:
                await self._await_change()
        # A stored error's traceback would refer to the reader, and keep it alive.
        raise copy.copy(self._error) or StopAsyncIteration

    async def _await_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def _follow_new_partitions(self) -> None:
        topic = self.cluster.topics.get(self._name)
        if topic and self._topic and topic.topic_id == self._topic.topic_id:
            new, self._partitions = range(self._partitions, len(topic.partitions)), len(topic.partitions)
            self._spawn(topic, new, position("earliest"))

    def _spawn(self, topic: v1.TopicPlacement, partitions: Iterable[int], start: v1.Position) -> None:
        by_leader: dict[str | None, set[int]] = {}
        for partition in partitions:
            by_leader.setdefault(self.cluster.leader(self._name, partition), set()).add(partition)
        for group in by_leader.values():
            self._tasks.spawn(self._fetch(topic, group, start)).add_done_callback(lambda _: self._changed.set())

    async def _find_ends(self, partitions: list[int]) -> dict[int, int]:
        backoff = Backoff(self.cluster.timeout)
        while True:
            try:
                return await read_ends(self.cluster, self._name, partitions, backoff)
            except QuorateError as error:
                await backoff.wait(error)

    async def _fetch(self, topic: v1.TopicPlacement, partitions: set[int], start: v1.Position) -> None:
        backoff = Backoff(self._reconnect_timeout, f"reader of {self._name}")
        try:
            if self._zone:
                await self._fetch_in_zone(self._zone, topic, partitions, start, backoff)
            else:
                await self._fetch_from_leader(topic, partitions, start, backoff)
        except Exception as error:  # noqa: BLE001 - the iteration raises it
            self._error = self._error or error

    async def _fetch_in_zone(
        self, zone: Zone, topic: v1.TopicPlacement, partitions: set[int], start: v1.Position, backoff: Backoff
    ) -> None:
        """Runs a stream for each chosen replica and one for the leader, and reopens them when the choice changes."""
        # The unfinished partitions by the replica's address. `None` stands for the leader.
        routes: dict[str | None, set[int]] = {None: partitions}

        def choose() -> dict[str | None, set[int]]:
            unfinished = {it for group in routes.values() for it in group}
            # Partitions stay with a failing leader, so that an error of all replicas reaches the reconnect timeout.
            movable = unfinished - routes.get(None, set()) if backoff.failures else unfinished
            eligible = (it for it in movable if not self._needs_leader(it, start))
            replicas = zone.replicas(self.cluster.current(topic), eligible)
            chosen: dict[str | None, set[int]] = {}
            for partition in unfinished:
                chosen.setdefault(replicas.get(partition), set()).add(partition)
            return chosen

        while routes := choose():
            if not backoff.failures:
                backoff.reset()
            streams = [
                asyncio.create_task(
                    self._fetch_from_replica(zone, replica, group, start)
                    if replica
                    else self._fetch_from_leader(topic, group, start, backoff)
                )
                for replica, group in routes.items()
            ]
            try:
                ended: set[asyncio.Task[None]] = set()
                while not ended and choose() == routes:
                    ended, _ = await asyncio.wait(streams, timeout=_REROUTE_SECONDS, return_when="FIRST_COMPLETED")
                for stream in ended:
                    stream.result()
            finally:
                # Cancelling loses nothing: a response enters the buffer and `_fetched` in one step.
                for stream in streams:
                    stream.cancel()
                await asyncio.gather(*streams, return_exceptions=True)

    def _needs_leader(self, partition: int, start: v1.Position) -> bool:
        """A lagging replica would resolve a time too early. Any replica waits at an offset that the leader refuses."""
        if partition in self._fetched:
            return self._fetched[partition] == self._beyond_end.get(partition)
        return start.HasField("time") or partition in self._beyond_end

    async def _fetch_from_replica(self, zone: Zone, replica: str, partitions: set[int], start: v1.Position) -> None:
        """Runs one stream. It raises no error of the replica, because the leader decides whether that is final."""
        request, backoff = self._request(partitions, start), Backoff(self.cluster.timeout)
        request.consistency = v1.Consistency.CONSISTENCY_LOCAL
        try:
            async with self.cluster.stream(request, v1.ReadResponse, backoff, replica) as call:
                await call.done_writing()
                await self._receive(call, partitions, backoff, local=True)
        except QuorateError as error:
            log.debug("reader of %s leaves the replica at %s after %s", self._name, replica, error)
            named = [it for it in partitions if str(it) == error.metadata.get("partition")]
            zone.avoid(replica, named or partitions)

    async def _fetch_from_leader(
        self, topic: v1.TopicPlacement, partitions: set[int], start: v1.Position, backoff: Backoff
    ) -> None:
        while partitions:
            self.cluster.current(topic)
            request, leader = self._request(partitions, start), self.cluster.leader(self._name, min(partitions))
            try:
                async with self.cluster.stream(request, v1.ReadResponse, backoff, leader) as call:
                    await call.done_writing()
                    await self._receive(call, partitions, backoff)
            except QuorateError as error:
                if error.reason in ("TOPIC_NOT_FOUND", "PARTITION_NOT_FOUND"):
                    # If a current map has the partitions, the node's metadata was only lagging.
                    await self.cluster.try_refresh()
                    error.retryable = max(partitions) < len(self.cluster.current(topic).partitions)
                await backoff.wait(error)

    def _request(self, partitions: set[int], start: v1.Position) -> v1.ReadRequest:
        request = v1.ReadRequest(topic=self._name, start=start, stop_at_end=self._stop_at_end, filter=self._filter)
        # A slow reader reopens its stream often, and must not favour one partition.
        for partition in random.sample(list(partitions), len(partitions)):
            resume = position(self._fetched[partition]) if partition in self._fetched else None
            request.partitions.add(partition=partition, start=resume)
        return request

    async def _receive(self, call: Any, partitions: set[int], backoff: Backoff, *, local: bool = False) -> None:
        """Returns at the end of all partitions, or once a slow application needs a new stream."""
        unread = UnreadTimer(call)
        while partitions and not unread.has_cancelled:
            response: v1.ReadResponse = await read(call)
            if self._buffer:
                with unread:
                    while self._buffer:
                        await self._await_change()
            backoff.reset()
            if local:
                self._refuse_stale(response)
            for wire in response.messages.messages:
                self._fetched[wire.partition] = wire.offset + 1
                # A stream that was reopened has a later end.
                if not self._stop_at_end or wire.offset < self._ends[wire.partition]:
                    self._buffer.append(wire)
                    self._changed.set()
                else:
                    partitions.discard(wire.partition)
            if response.HasField("looked_through"):
                self._fetched[response.looked_through.partition] = response.looked_through.next_offset
            elif response.HasField("deleted"):
                self._skip(response.deleted)
            elif response.HasField("end"):
                partitions.discard(response.end.partition)

    def _refuse_stale(self, response: v1.ReadResponse) -> None:
        if response.HasField("end") and response.end.end_offset < self._ends[response.end.partition]:
            metadata = {"partition": str(response.end.partition)}
            raise QuorateError("NO_REPLICA", "the replica ends before the leader", metadata=metadata)
        for wire in response.messages.messages[:1]:
            if self._topic and wire.message_id != message_id(self._topic.topic_id, wire.partition, wire.offset):
                raise error_for("TOPIC_NOT_FOUND", "the replica belongs to another topic of the same name")

    def _skip(self, deleted: v1.ReadResponse.Deleted) -> None:
        self._fetched[deleted.partition] = deleted.end_offset
        if self._stop_at_end and deleted.base_offset < (end := self._ends[deleted.partition]):
            # Compaction has removed messages before the end, so the only message of a key may now lie beyond it.
            self._ends[deleted.partition] = max(end, deleted.compacted_offset)
