"""The choice of replicas for a reader that reads in its own zone."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress

from . import v1
from ._cluster import Cluster
from ._connections import read
from ._credentials import log
from ._errors import QuorateError
from ._message import position
from ._waiting import Backoff, Tasks

# A replica must reach its leader's end within this time. It is also the interval of the checks.
_LAG_SECONDS_MAX = 5.0
_CHECK_TIMEOUT_SECONDS = 5.0
# How long a new reader waits for the first connections to its zone.
_CONNECT_SECONDS = 1


async def read_ends(
    cluster: Cluster,
    topic: str,
    partitions: Sequence[int],
    backoff: Backoff,
    node: str | None = None,
    *,
    local: bool = False,
) -> dict[int, int]:
    """Asks once for the end offsets of the leaders or, with `local`, of the node's own replicas."""
    wanted = [v1.PartitionPosition(partition=partition) for partition in partitions]
    request = v1.ReadRequest(topic=topic, partitions=wanted, start=position("latest"), stop_at_end=True)
    if local:
        request.consistency = v1.Consistency.CONSISTENCY_LOCAL
    ends: dict[int, int] = {}
    async with cluster.stream(request, v1.ReadResponse, backoff, node) as call:
        await call.done_writing()
        while len(ends) < len(set(partitions)):
            if (response := await read(call)).HasField("end"):
                ends[response.end.partition] = response.end.end_offset
    return ends


class Zone:
    """One reader's view of the replicas in its zone.

    The stream of a replica that is cut off or behind looks like that of an idle partition. So each node is checked
    apart from the streams, which also keeps filters and a slow application out of the result.
    """

    def __init__(self, cluster: Cluster, name: str, chosen: Sequence[int] | None) -> None:
        self._cluster, self._name = cluster, name
        self._chosen = None if chosen is None else set(chosen)
        # By address and partition: whether the replica is usable, and when that was found.
        self._health: dict[tuple[str, int], tuple[bool, float]] = {}
        self._checking: set[str] = set()
        self.checks = Tasks()

    async def connect(self, topic: str) -> None:
        """Waits briefly for the zone's nodes, and logs a warning if none can be used."""
        nodes = self._cluster.map.nodes
        addresses = [node.address for node in nodes if node.zone == self._name]
        deadline = time.monotonic() + _CONNECT_SECONDS
        while any(self._cluster.state_of(it) in ("IDLE", "CONNECTING") for it in addresses):
            if time.monotonic() >= deadline:
                break
            await asyncio.sleep(0.01)
        if not addresses:
            zones = sorted({node.zone for node in nodes if node.zone})
            log.warning("reader of %s uses leaders: no node is in zone %r; the zones are %s", topic, self._name, zones)
        elif not self._nodes():
            log.warning("reader of %s uses leaders: no node in zone %r is available directly", topic, self._name)

    def replicas(self, topic: v1.TopicPlacement, partitions: Iterable[int]) -> dict[int, str]:
        """Returns an address for each partition that has a usable replica. Starts the checks that are due."""
        nodes, found = self._nodes(), {}
        for partition in partitions:
            placement, usable = topic.partitions[partition], {}
            for node in (nodes[it] for it in placement.replica_node_ids if it in nodes):
                if node.address not in self._checking:
                    self._checking.add(node.address)
                    self.checks.spawn(self._check(topic, node))
                # A check overrides the map, which may come from a node that is cut off itself.
                if self._health.get((node.address, partition), (node.reachable, 0))[0]:
                    usable[node.node_id] = node.address
            if usable:
                found[partition] = usable.get(placement.leader_node_id) or [*usable.values()][partition % len(usable)]
        return found

    def avoid(self, address: str, partitions: Iterable[int]) -> None:
        """Excludes replicas until they pass a check that begins later."""
        for partition in partitions:
            self._health[address, partition] = (False, time.monotonic())

    def _nodes(self) -> dict[int, v1.Node]:
        # An address that several nodes share is a load balancer's, and may lead to any zone.
        sharers = Counter(node.address for node in self._cluster.map.nodes)
        return {
            node.node_id: node
            for node in self._cluster.map.nodes
            if node.zone == self._name
            and not node.draining
            and sharers[node.address] == 1
            and self._cluster.state_of(node.address) == "READY"
        }

    async def _check(self, topic: v1.TopicPlacement, node: v1.Node) -> None:
        """Gets the leaders' ends through the node, which fails if it is cut off. Its replicas must then reach them."""
        began, address = time.monotonic(), node.address
        held = [it.partition for it in topic.partitions if node.node_id in it.replica_node_ids]
        partitions = [it for it in held if self._chosen is None or it in self._chosen]

        async def ends(*, local: bool) -> dict[int, int]:
            with suppress(QuorateError, TimeoutError):
                if self._cluster.state_of(address) == "READY":
                    async with asyncio.timeout(_CHECK_TIMEOUT_SECONDS):
                        backoff = Backoff(_CHECK_TIMEOUT_SECONDS)
                        return await read_ends(self._cluster, topic.name, partitions, backoff, address, local=local)
            self.avoid(address, partitions)
            return {}

        try:
            due = await ends(local=False)
            await asyncio.sleep(_LAG_SECONDS_MAX)
            reached = await ends(local=True) if due else {}
            for partition, end in reached.items():
                if self._health.get((address, partition), (True, began))[1] <= began:
                    self._health[address, partition] = (end >= due[partition], began)
        finally:
            self._checking.discard(address)
