"""Google's clients publish and pull while a leader is killed and every node is restarted.

A worker publishes each line of its input, acknowledges with exactly-once delivery, and prints `published ID`, `received ID` and `acked ID`.
"""

import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
import uuid
from pathlib import Path

import pytest
from conftest import eventually
from google.cloud import pubsub_v1

# How each worker is built and checked, and how it is started.
WORKERS = {
    "python": ("true", [sys.executable, "worker.py"]),
    "go": ('test -z "$(gofmt -l .)" && go vet ./... && go build -o built ./worker', ["./built"]),
    "node": ("npm install --silent && npm run --silent check", ["node", "worker.mjs"]),
    "java": ("mvn -q compile dependency:copy-dependencies", ["java", "-cp", "target/classes:target/dependency/*", "Worker"]),
}


class Worker:
    def __init__(self, language, folder, server):
        self.language, self.published, self.received, self.acked, self.redelivered = language, set(), set(), set(), []
        self.project = f"{language}-{uuid.uuid4().hex[:8]}"
        topic, subscription = f"projects/{self.project}/topics/jobs", f"projects/{self.project}/subscriptions/work"
        pubsub_v1.PublisherClient().create_topic({"name": topic, "labels": {"quorate-partitions": "3"}})
        pubsub_v1.SubscriberClient().create_subscription({"name": subscription, "topic": topic, "enable_exactly_once_delivery": True})
        command, env = WORKERS[language][1] + [topic, subscription], {**os.environ, "PUBSUB_EMULATOR_HOST": server}
        self.process = subprocess.Popen(command, cwd=folder, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.stopping = threading.Event()
        for work in [self.feed, self.listen]:
            threading.Thread(target=work, daemon=True).start()

    def feed(self):
        """Pauses while the subscriber is far behind. On a busy machine, it would never reach the new messages."""
        while not self.stopping.wait(0.04):
            if len(self.published) - len(self.received) < 100:
                print("job", file=self.process.stdin, flush=True)

    def listen(self):
        for event, message in map(str.split, self.process.stdout):
            if event == "received" and message in self.acked:
                self.redelivered.append(message)
            getattr(self, event).add(message)

    def __repr__(self):
        return f"{self.language}: {len(self.published)} published, {len(self.received)} received, {len(self.acked)} acks confirmed"


def wait_for_progress(workers):
    before = {it: set(it.published) for it in workers}
    eventually(lambda: all(len((it.published - before[it]) & it.acked) >= 50 for it in workers), lambda: workers)


@pytest.mark.parametrize("languages", [["python"], pytest.param(list(WORKERS), marks=pytest.mark.all_clients)], ids="+".join)
@pytest.mark.timeout(1800)
def test_nothing_is_lost_and_no_client_stops(cluster, tmp_path, request, languages):
    for language in languages:
        shutil.copytree(Path(__file__).parent / language, tmp_path / language)
        subprocess.run(WORKERS[language][0], shell=True, cwd=tmp_path / language, check=True)
    command = [os.environ["QUORATE_BIN"], "gateway", "--listen", "127.0.0.1:0", "-o", "json"]
    gateway = subprocess.Popen(command, env=cluster.env, stdout=subprocess.PIPE)
    request.addfinalizer(gateway.kill)
    servers = [*cluster.servers, json.loads(gateway.stdout.readline())["address"]]
    workers = []
    # Each language runs twice: at a node, and behind the gateway.
    for language, server in [*zip(languages, itertools.cycle(servers[:-1])), *zip(languages, itertools.repeat(servers[-1]))]:
        workers.append(Worker(language, tmp_path / language, server))
        request.addfinalizer(workers[-1].process.kill)
    wait_for_progress(workers)
    leader = cluster.json("topic", "get", f"{workers[0].project}.jobs")[0]["partition_status"][0]["leader_node_id"]
    cluster.run("dev", "kill", str(leader))
    for node in [leader, 1, 2, 3]:
        cluster.run("dev", "restart", str(node))
        wait_for_progress(workers)
    for worker in workers:
        worker.stopping.set()
    eventually(lambda: all(it.published <= it.received for it in workers), lambda: workers, seconds=180)
    print(workers)
    assert [(it.redelivered, it.process.poll()) for it in workers] == [([], None)] * len(workers)
