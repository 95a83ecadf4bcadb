"""Clients of a queue, a compacted topic, a store and a tiered topic, which remember what was acknowledged."""

import contextlib
import itertools
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from nodes import Cluster, Failure, eventually, require

BATCH = 20
KEYS = 30
PAUSE_SECONDS = 0.3
RESOURCES = [
    "topic create jobs --queue --retention-acknowledged 0s",
    "subscription create workers --topic jobs --from earliest",
    "topic create prices --compact",
    "kv create settings",
    "topic create history --local-retention 1s",
]


def batch(turn: int) -> range:
    return range(turn * BATCH, (turn + 1) * BATCH)


class Load:
    """Clients retry while a node restarts, so a command that fails is a fault, and the expected state is exact."""

    def __init__(self, cluster: Cluster, client: Path) -> None:
        self.cluster, self.client = cluster, client
        self.jobs: set[str] = set()
        self.finished_jobs: set[str] = set()
        self.settled = 0
        self.prices: dict[str, str] = {}
        self.settings: dict[str, str] = {}
        self.history: list[str] = []
        self.stopping = threading.Event()
        self.clients: list[Future[None]] = []

    def start(self) -> None:
        for line in RESOURCES:
            self.cluster.run(self.client, line)
        steps = [self.add_jobs, lambda _: self.work(), self.set_prices, self.change_setting, self.add_history]
        pool = ThreadPoolExecutor(len(steps))
        self.clients = [pool.submit(self.repeat, step) for step in steps]
        pool.shutdown(wait=False)

    def stop(self) -> None:
        self.stopping.set()
        for client in self.clients:
            client.result()

    def require_running(self) -> None:
        for client in self.clients:
            if client.done():
                client.result()

    def repeat(self, step: Callable[[int], object]) -> None:
        for turn in itertools.count():
            step(turn)
            if self.stopping.wait(PAUSE_SECONDS):
                return

    def add_jobs(self, turn: int) -> None:
        jobs = [f"job-{it}" for it in batch(turn)]
        self.cluster.run(self.client, "pub jobs", "\n".join(jobs))
        self.jobs.update(jobs)

    def work(self) -> set[str]:
        # The success of `sub` doesn't prove that its acknowledgements counted: a leader may have stopped meanwhile.
        with contextlib.suppress(Failure):
            self.settled = max(self.settled, self.partition("jobs").get("cleanup", {}).get("settled_offset", 0))
        delivered = self.cluster.objects(self.client, f"sub workers --exit --count {5 * BATCH}")
        again = [it["offset"] for it in delivered if it["offset"] < self.settled]
        require(not again, f"jobs were acknowledged before offset {self.settled}, yet {again} were delivered again")
        jobs = {it["data"] for it in delivered}
        self.finished_jobs |= jobs
        return jobs

    def set_prices(self, turn: int) -> None:
        # A key that is written once shows a loss that later values would hide.
        prices = {f"item-{it % KEYS}": str(it) for it in batch(turn)} | {f"once-{turn}": str(turn)}
        self.cluster.run(self.client, "pub prices --key-separator =", "\n".join(map("=".join, prices.items())))
        self.prices |= prices

    def change_setting(self, turn: int) -> None:
        if turn % 4 == 3:
            key = f"once-{turn - 1}" if turn % 8 == 3 else "often"
            self.cluster.run(self.client, f"kv delete settings {key}")
            del self.settings[key]
        else:
            key = "often" if turn % 4 == 1 else f"once-{turn}"
            self.cluster.run(self.client, f"kv put settings {key} {turn}")
            self.settings[key] = str(turn)

    def add_history(self, turn: int) -> None:
        events = [f"event-{it}-{'x' * 200}" for it in batch(turn)]
        self.cluster.run(self.client, "pub history", "\n".join(events))
        self.history += events

    def partition(self, topic: str) -> Any:
        return self.cluster.objects(self.client, f"topic get {topic}")[0]["partition_status"][0]

    def wait_for_cleanup(self) -> None:
        """Waits until the running version has trimmed the queue, compacted, and moved messages to the tier."""
        self.require_running()
        ends = {topic: self.partition(topic)["end_offset"] for topic in ["jobs", "prices", "settings", "history"]}

        def check() -> None:
            for topic in ["prices", "settings"]:
                self.cluster.run(self.client, f"topic compact {topic} --wait")
            reached = {
                "jobs": self.partition("jobs")["log_start_offset"],
                "prices": self.partition("prices").get("cleanup", {}).get("compacted_offset", 0),
                "settings": self.partition("settings").get("cleanup", {}).get("compacted_offset", 0),
                "history": self.partition("history").get("cleanup", {}).get("tier", {}).get("local_start_offset", 0),
            }
            require(all(reached[it] > ends[it] for it in ends), f"the cleanup is at {reached}, and not behind {ends}")

        eventually(check)

    def check(self, reader: Path) -> str:
        """Compares the cluster with what it has acknowledged, once the load has stopped. Returns a summary."""

        def finish_jobs() -> None:
            while self.work():
                pass
            require(self.finished_jobs == self.jobs, f"lost or unknown jobs: {sorted(self.jobs ^ self.finished_jobs)}")

        eventually(finish_jobs)
        prices = {it["ordering_key"]: it["data"] for it in self.cluster.objects(reader, "read prices --exit")}
        require(prices == self.prices, f"prices differ: {sorted(prices.items() ^ self.prices.items())}")
        settings = {it["key"]: it["value"] for it in self.cluster.objects(reader, "kv ls settings")}
        require(settings == self.settings, f"settings differ: {sorted(settings.items() ^ self.settings.items())}")
        history = self.cluster.run(reader, "read history --exit --output raw").split()
        require(history == self.history, f"{len(history)} events differ from the {len(self.history)} acknowledged")
        return f"{len(self.jobs)} jobs, {len(prices)} prices, {len(settings)} settings and {len(history)} events"
