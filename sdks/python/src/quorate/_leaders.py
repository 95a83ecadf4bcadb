"""The newest known leader of each partition, from the cluster maps of several nodes."""

from typing import NamedTuple

from . import v1


class _Leader(NamedTuple):
    term: int
    node_id: int


class Leaders:
    """Leaders change without a new version of the map, so only their Raft terms show which of two maps is newer."""

    def __init__(self) -> None:
        # The key is a topic's id with the number of a partition.
        self._known: dict[tuple[int, int], _Leader] = {}
        self._version = 0

    def merge(self, new: v1.ClusterMap) -> set[int]:
        """Learns the leaders of a map, and corrects those that are outdated in it.

        Returns the nodes that seem to hang: the map shows them as unreachable, and as replaced by another leader.
        Neither sign is enough alone, because a busy node can be unreachable for a moment, and a healthy node can hand
        over its leadership.
        """
        merged = {} if new.version >= self._version else dict(self._known)
        replaced = set()
        for topic in new.topics:
            for partition in topic.partitions:
                key = (topic.topic_id, partition.partition)
                known = self._known.get(key, _Leader(0, 0))
                if not partition.leader_node_id:
                    # An election is under way. Its winner will be compared with the last leader.
                    merged[key] = known
                elif partition.leader_term < known.term:
                    partition.leader_term = known.term
                    partition.leader_node_id = known.node_id
                    merged[key] = known
                else:
                    merged[key] = _Leader(partition.leader_term, partition.leader_node_id)
                    if partition.leader_node_id != known.node_id:
                        replaced.add(known.node_id)

        self._known = merged
        self._version = max(self._version, new.version)
        return replaced & {node.node_id for node in new.nodes if not node.reachable}
