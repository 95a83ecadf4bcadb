"""The cluster map, and calls with retries.

Requests go to a partition's leader if it is connected, and otherwise to any node. Nodes forward requests, so an
outdated map costs a hop and causes no error. A leader that hangs forwards nothing, so its calls are repeated at another
node as soon as the map shows its successor.
"""

import weakref
from collections.abc import Callable, Sequence
from typing import Any

from google.protobuf.message import Message

from . import v1
from ._batch import partition_for_key
from ._connections import Connections, method_path, serialize
from ._credentials import Authorization, Tls
from ._errors import QuorateError, error_for
from ._leaders import Leaders
from ._waiting import Backoff

_ATTEMPT_SECONDS = 10


class Cluster:
    """What a client shares with everything that it has created. The connections close when the last one is dropped."""

    def __init__(self, seeds: Sequence[str], tls: Tls | None, key: Authorization | None, timeout: float) -> None:
        self.timeout = timeout
        self.map = v1.ClusterMap()
        self.topics: dict[str, v1.TopicPlacement] = {}
        self.map_listeners: set[Callable[[], None]] = set()
        # The classes for which a skipped snapshot has been logged.
        self.doubtful_states: weakref.WeakSet[type] = weakref.WeakSet()
        self._addresses: dict[int, str] = {}
        self._leaders = Leaders()
        self._was_refreshed = False
        self._connections = connections = Connections(seeds, tls, key, weakref.WeakMethod(self._follow))
        self.stream, self.close, self.is_open = connections.stream, connections.close, connections.is_open
        self.is_inherited, self.refuse_inherited = connections.is_inherited, connections.refuse_inherited
        self.state_of = connections.state_of
        weakref.finalize(self, connections.abandon).atexit = False

    async def call[M: Message](
        self,
        request: Message,
        response_type: type[M],
        *,
        prefer: str | None = None,
        timeout: float | None = None,
        idempotent: bool = True,
        check: Callable[[M], None] | None = None,
        on_error: Callable[[QuorateError], None] | None = None,
    ) -> M:
        """Makes a call with one request and one response, and retries it where that is safe.

        `prefer` is the node for the first attempt. `check` raises the errors that a response itself contains.
        `on_error` gets the error of each attempt.
        """
        backoff, in_doubt = Backoff(self.timeout if timeout is None else timeout), False
        while True:
            try:
                async with self._connections.attempt(prefer, backoff) as (channel, metadata):
                    rpc: Any = channel.unary_unary(method_path(type(request)), serialize, response_type.FromString)
                    limit = min(backoff.remaining(), _ATTEMPT_SECONDS) if idempotent else backoff.remaining()
                    call = rpc(request, metadata=metadata, timeout=limit)
                    if idempotent:
                        self._connections.mark_repeatable(call, channel)
                    response: M = await call
                    if not self._connections.cluster_id.value:
                        await self._connections.cluster_id.learn_from(call)
                    if check:
                        check(response)
                    return response
            except QuorateError as error:
                if on_error:
                    on_error(error)
                in_doubt |= error.maybe_executed
                error.maybe_executed = in_doubt
                if in_doubt and not idempotent:
                    raise
                prefer = None
                await backoff.wait(error)

    async def topic(self, name: str) -> v1.TopicPlacement:
        if name not in self.topics:
            await self.refresh()
        if name not in self.topics:
            # The broker reports the exact reason: a missing topic, an invalid name, or a missing permission.
            await self.call(v1.GetTopicRequest(name=name), v1.GetTopicResponse)
            await self.refresh()
        if name not in self.topics:
            raise error_for("TOPIC_NOT_FOUND", f"there is no topic {name!r}")
        return self.topics[name]

    def current(self, topic: v1.TopicPlacement) -> v1.TopicPlacement:
        """Returns a topic's latest placement. A new topic with the same name doesn't count."""
        latest = self.topics.get(topic.name)
        if latest is None or latest.topic_id != topic.topic_id:
            raise error_for("TOPIC_NOT_FOUND", f"topic {topic.name!r} was deleted")
        return latest

    def leader(self, topic: str, partition: int) -> str | None:
        placement = self.topics.get(topic)
        if placement is None or partition >= len(placement.partitions):
            return None
        return self._addresses.get(placement.partitions[partition].leader_node_id)

    def leader_of_key(self, topic: str, key: str) -> str | None:
        placement = self.topics.get(topic)
        if placement is None:
            return None
        return self.leader(topic, partition_for_key(placement.topic_id, key, len(placement.partitions)))

    async def refresh(self) -> None:
        """Fetches a map with all confirmed changes, and from then on follows the changes."""
        await self.call(v1.GetClusterRequest(), v1.GetClusterResponse, check=lambda reply: self._merge(reply.cluster))

    async def try_refresh(self) -> None:
        """Like `refresh`, but leaves an outage to the caller's own retries."""
        try:
            await self.refresh()
        except QuorateError as error:
            if not error.retryable:
                raise

    def _follow(self, new: v1.ClusterMap) -> None:
        self._check_id(new)
        if self._was_refreshed:
            self._merge(new)
        elif new.nodes:
            self._follow_leaders(new)
            # A watched map may lag. That is good enough for failover, but not for placing keys.
            self._connections.set_nodes(new.nodes)

    def _follow_leaders(self, new: v1.ClusterMap) -> None:
        for node_id in self._leaders.merge(new):
            self._connections.leave_hung_node(node_id)

    def _check_id(self, new: v1.ClusterMap) -> None:
        """A call that began before the client knew its cluster's id carries none, so any cluster answers it."""
        if not self._connections.cluster_id.accepts(new.cluster_id):
            raise error_for("CLUSTER_MISMATCH", f"node {new.node_id} belongs to another cluster than before")

    def _merge(self, new: v1.ClusterMap) -> None:
        self._check_id(new)
        self._was_refreshed = True
        self._follow_leaders(new)
        if new.version < self.map.version:
            return
        self.map, self.topics = new, {topic.name: topic for topic in new.topics}
        self._addresses = self._connections.set_nodes(new.nodes)
        for listener in list(self.map_listeners):
            listener()
