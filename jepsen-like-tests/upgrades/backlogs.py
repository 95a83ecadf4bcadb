"""Work that nobody does during an upgrade: the unhandled jobs of two queues, and the backlog of a default topic."""

from pathlib import Path
from typing import Any

from nodes import Cluster, eventually, require

# The old version removes the first queue's unhandled jobs after a day. The second one frees its handled jobs at once.
QUEUES = {"reporting": "", "keeping": "--unhandled keep --retention-acknowledged 0s"}
TOPIC = "unread"


class Backlogs:
    def __init__(self, cluster: Cluster, old: Path, new: Path) -> None:
        self.cluster, self.old, self.new = cluster, old, new
        self.waiting: list[str] = []

    def create(self) -> None:
        for queue, options in QUEUES.items():
            self.cluster.run(self.old, f"topic create {queue} --queue {options}")
            self.cluster.run(self.old, f"subscription create {queue}.short --topic {queue} --filter 'size < 6'")
        self.cluster.run(self.old, f"topic create {TOPIC}")
        self.cluster.run(self.old, f"subscription create {TOPIC}.absent --topic {TOPIC}")

    def alternate(self, *settings: str) -> None:
        """Upgrades node 1, and lets it lead in turn with node 2, which has the old version."""
        self.cluster.nodes[1].stop()
        self.cluster.nodes[1].start(self.new, *settings)
        self.cluster.wait_until_healthy(self.new)
        for leader in [2, 1, 2, 1, 2]:
            self.waiting.append(f"waiting-{len(self.waiting)}")
            self.lead(TOPIC, leader)
            self.cluster.run(self.old, f"pub {TOPIC} {self.waiting[-1]}")
            for queue in QUEUES:
                self.lead(queue, leader)
                self.cluster.run(self.old, f"pub {queue} {self.waiting[-1]} done")
                self.cluster.run(self.old, f"sub {queue}.short --count 1")
                self.wait_until_unhandled(queue)

    def lead(self, topic: str, node: int) -> None:
        eventually(lambda: self.cluster.run(self.old, f"partition transfer-leader {topic} 0 --to {node}"))

    def wait_until_unhandled(self, queue: str) -> None:
        def check() -> None:
            cleanup = self.topic(queue)["partition_status"][0].get("cleanup", {})
            count = cleanup.get("unhandled", {}).get("messages")
            require(count == len(self.waiting), f"{queue} has {count} unhandled jobs, not {len(self.waiting)}")

        eventually(check)

    def topic(self, name: str) -> Any:
        return self.cluster.objects(self.new, f"topic get {name}")[0]

    def check(self) -> None:
        """Once the upgrade is finished, the topic has the kept time, and all that has waited is delivered."""
        topic = self.topic(TOPIC)
        times = (topic["retention"], topic.get("acknowledged_retention"))
        require(times == ({}, "7d"), f"{TOPIC} has the limits and the kept time {times}")
        for queue in QUEUES:
            self.cluster.run(self.new, f"subscription create {queue}.all --topic {queue}")
        for subscription in [f"{TOPIC}.absent", *(f"{queue}.all" for queue in QUEUES)]:
            delivered = sorted({it["data"] for it in self.cluster.objects(self.new, f"sub {subscription} --exit")})
            require(delivered == self.waiting, f"{subscription} has delivered {delivered}, not {self.waiting}")
