"""Share groups with four clients while nodes are killed, the Java client's ways to acknowledge, and Kafka's tools.

Each worker takes servers, a group and a topic. It prints the delivery count and the value of each record that it
handles. A value is a kind and a name:

- `accept` is accepted, and `reject` is rejected.
- `release` is released at its first delivery, and accepted later.
- `hold` is accepted once the file with its name exists.
- `poison` makes the worker close its consumer without acknowledging the records of that poll, and open another.
"""

import contextlib
import os
import re
import socket
import struct
import subprocess
import sys
import time

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType
from conftest import eventually, running
from kafka_clients import PROGRAMS, TIMEOUT, Kafka, go_program, jars, java, tool, values

SLOW = [pytest.mark.all_clients, pytest.mark.slow, pytest.mark.timeout(1800)]

PARTITIONS = 3
DELIVERY_LIMIT = 5

WORKERS = {
    "confluent-kafka": lambda _: [sys.executable, PROGRAMS / "python/share_worker.py"],
    "java": lambda _: java("ShareWorker"),
    "spring": lambda directory: java(PROGRAMS / "spring/SpringWorker.java", home=jars("spring", directory)),
    "franz-go": lambda directory: [go_program("go/share-worker", directory)],
}


@pytest.fixture(scope="module")
def kafka(cluster):
    return Kafka(cluster.servers)


def configure(kafka, group, settings):
    """Changes the settings of a share group, and lets it start at the oldest record."""
    settings = {"share.auto.offset.reset": "earliest", **settings}
    entries = [ConfigEntry(name, str(value), incremental_operation=AlterConfigOpType.SET) for name, value in settings.items()]
    resource = ConfigResource(ResourceType.GROUP, group, incremental_configs=entries)
    kafka.admin.incremental_alter_configs([resource])[resource].result(TIMEOUT)


def coordinator(kafka, group):
    """Sends FindCoordinator, version 0, because confluent-kafka can't describe a share group."""
    host, port = kafka.servers.split(",")[0].rsplit(":", 1)
    request = struct.pack(">hhihh", 10, 0, 1, -1, len(group)) + group.encode()
    with socket.create_connection((host, int(port)), TIMEOUT) as connection, connection.makefile("rb") as response:
        connection.sendall(struct.pack(">i", len(request)) + request)
        _size, _correlation, error, node = struct.unpack(">iihi", response.read(14))
    assert error == 0
    return node


def backlog(cluster, group, topic):
    return cluster.json("subscription", "get", f"{group}.{topic}")[0]["backlog_messages"]


def dead_letters(kafka, group, topic):
    return set(values(kafka.read(f"{group}.{topic}.dlq")))


class Jobs:
    """A topic, and the share group of workers that handles it."""

    def __init__(self, cluster, kafka, name):
        self.cluster, self.kafka, self.group, self.topic = cluster, kafka, f"{name}-workers", f"{name}-jobs"
        self.sent = set()
        # For each worker, a function that returns its output.
        self.outputs = []
        kafka.create(self.topic, PARTITIONS)
        configure(kafka, self.group, {"share.record.lock.duration.ms": 10_000, "share.delivery.count.limit": DELIVERY_LIMIT})

    def send(self, jobs, partitions=PARTITIONS):
        """Deals the values out to the first `partitions`, in one batch for each."""
        records = [{"value": value, "partition": index % partitions} for index, value in enumerate(jobs)]
        self.kafka.produce(self.topic, records, {"linger.ms": 100})
        self.sent.update(jobs)

    def deliveries(self):
        """Returns the delivery counts that the workers have printed, by value."""
        counts = {}
        for printed in self.outputs:
            for count, value in re.findall(r"^(\d+) (.*)\n", printed(), re.MULTILINE):
                counts.setdefault(value, []).append(int(count))
        return counts

    def wait_until_settled(self):
        def state():
            return self.cluster.run("subscription", "get", f"{self.group}.{self.topic}")

        # The subscription exists only after the first heartbeat.
        eventually(self.deliveries)
        eventually(lambda: all(it() is not None for it in self.outputs) and backlog(self.cluster, self.group, self.topic) == 0, state)

    def kill_during_work(self, node, gate):
        """Kills a node while a worker holds a record of partition 0. Returns that record's value."""
        held = f"hold {gate}"
        self.send([held, *mixed(f"before-{gate.name}")])
        eventually(lambda: held in self.deliveries())
        self.cluster.run("dev", "kill", str(node))
        gate.touch()
        self.send(mixed(f"after-{gate.name}"))
        self.wait_until_settled()
        return held


def mixed(name):
    kinds = ["accept"] * 8 + ["release", "reject"]
    return [f"{kinds[it % len(kinds)]} {name}-{it}" for it in range(150)]


def of_kind(kind, jobs):
    return {it for it in jobs if it.startswith(kind)}


@pytest.fixture
def shell(kafka):
    """A function that gives commands to `ShareShell`, and returns the words of the answers."""
    with subprocess.Popen(java("ShareShell", kafka.servers), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def run(*commands):
            words = []
            for command in commands:
                print(command, file=process.stdin, flush=True)
                answer = process.stdout.readline()
                assert answer, f"the program ended at {command}"
                words += answer.split()
            return words

        yield run
        process.kill()


POLL = f"poll {TIMEOUT * 1000}"


def test_java_acknowledges_implicitly_releases_and_renews(cluster, kafka, shell):
    group, topic, lock_seconds = "tellers", "tickets", 5
    kafka.create(topic)
    configure(kafka, group, {})

    # A poll accepts the records of the one before. Closing accepts nothing.
    kafka.produce(topic, [{"value": "first"}])
    assert shell(f"open {group} {topic} implicit", POLL) == ["first:1"]
    kafka.produce(topic, [{"value": "second"}])
    assert shell(POLL, "close") == ["second:1"]
    eventually(lambda: backlog(cluster, group, topic) == 1)

    assert shell(f"open {group} {topic} explicit", POLL) == ["second:2"]
    assert shell("release second", "commit", POLL) == ["second:3"]
    assert shell("accept second", "commit", "close") == []
    assert backlog(cluster, group, topic) == 0

    # The client returns a renewed record from its next poll. A lost lock would show as a second delivery.
    configure(kafka, group, {"share.record.lock.duration.ms": lock_seconds * 1000})
    kafka.produce(topic, [{"value": "long"}])
    assert shell(f"open {group} {topic} explicit", POLL, "lock") == ["long:1", str(lock_seconds * 1000)]
    end = time.monotonic() + 1.5 * lock_seconds
    while time.monotonic() < end:
        time.sleep(0.5)
        assert shell("renew long", "commit", POLL) == ["long:1"]
    assert shell("accept long", "commit", "close") == []
    assert backlog(cluster, group, topic) == 0
    assert dead_letters(kafka, group, topic) == set()


@pytest.mark.all_clients
@pytest.mark.slow
def test_tools_configure_describe_reset_and_delete_a_share_group(cluster, kafka, shell):
    def groups(arguments):
        return tool(kafka, "consumer.group.ShareGroupCommand", arguments)

    def configs(arguments):
        return tool(kafka, "ConfigCommand", f"--entity-type groups --entity-name billing {arguments}")

    def settings():
        return dict(re.findall(r"^ (\S+)=(\S+)", configs("--describe"), re.MULTILINE))

    def subscriptions():
        return [it["name"] for it in cluster.json("subscription", "ls") if it["name"].startswith("billing")]

    configs("--alter --add-config share.auto.offset.reset=earliest,share.delivery.count.limit=7,share.record.lock.duration.ms=20000")
    configs("--alter --delete-config share.record.lock.duration.ms")
    assert settings() == {"share.auto.offset.reset": "earliest", "share.delivery.count.limit": "7"}

    kafka.create("invoices")
    kafka.produce("invoices", [{"value": "a"}])
    assert shell("open billing invoices explicit", POLL, "accept a", "commit") == ["a:1"]
    assert "billing" in groups("--list").split()
    assert "billing Stable" in groups("--list --state")
    assert re.search(r"billing 127\.0\.0\.1:\d+ \(\d\) Stable 1\b", groups("--describe --group billing --state"))
    assert re.search(r"billing \S+ /127\.0\.0\.1 shell 1 invoices:0", groups("--describe --group billing --members"))
    assert "not empty" in groups("--delete --group billing").lower()
    shell("close")

    # The columns are the group, the topic, the partition, the start offset and the lag.
    kafka.produce("invoices", [{"value": "b"}, {"value": "c"}])
    assert "billing invoices 0 1 2" in groups("--describe --group billing")
    assert re.search(r"Empty 0\b", groups("--describe --group billing --state"))
    assert "billing invoices 0 3" in groups("--reset-offsets --group billing --topic invoices --to-latest --execute")
    assert backlog(cluster, "billing", "invoices") == 0
    assert "billing invoices 0 0" in groups("--reset-offsets --group billing --topic invoices --to-earliest --execute")
    assert "billing invoices 0 0 3" in groups("--describe --group billing --offsets")
    assert shell("open billing invoices explicit", POLL, "close")[0] == "a:1"

    assert subscriptions() == ["billing.invoices"]
    assert "invoices Successful" in groups("--delete-offsets --group billing --topic invoices")
    assert subscriptions() == []
    assert "successful" in groups("--delete --group billing")
    assert "billing" not in groups("--list").split()


# This test is the last on the module's cluster, because leaders and coordinators move back to a restarted node some
# seconds later. A coordinator that has just moved shows a share group as `Empty` until a member's next heartbeat.
@pytest.mark.parametrize("client", ["confluent-kafka", "java", pytest.param("spring", marks=SLOW), pytest.param("franz-go", marks=SLOW)])
def test_workers_settle_every_record_while_a_leader_and_the_coordinator_are_killed(cluster, kafka, client, tmp_path):
    jobs = Jobs(cluster, kafka, client)
    command = [*WORKERS[client](tmp_path), kafka.servers, jobs.group, jobs.topic]
    with contextlib.ExitStack() as stack:
        for folder in [tmp_path / "first", tmp_path / "second"]:
            folder.mkdir()
            jobs.outputs.append(stack.enter_context(running(command, folder, os.environ)))

        def both_work():
            jobs.send([f"accept start-{len(jobs.sent) + it}" for it in range(PARTITIONS)])
            return all(printed() for printed in jobs.outputs)

        eventually(both_work)
        jobs.wait_until_settled()

        leader = kafka.partitions(jobs.topic)[0].leader
        held = jobs.kill_during_work(leader, tmp_path / "leader")
        assert len(jobs.deliveries()[held]) > 1, "the record's lock outlived its leader"
        cluster.run("dev", "restart", str(leader))

        killed = coordinator(kafka, jobs.group)
        jobs.kill_during_work(killed, tmp_path / "coordinator")
        # Each attempt ends a member, so the later ones need members that the new coordinator has admitted.
        neighbours = [f"accept neighbour-{it}" for it in range(20)]
        jobs.send([*neighbours[:10], "poison pill", *neighbours[10:]], partitions=1)
        jobs.wait_until_settled()
        cluster.run("dev", "restart", str(killed))

        jobs.send(mixed("last"))
        jobs.wait_until_settled()
        deliveries = jobs.deliveries()

    assert dead_letters(kafka, jobs.group, jobs.topic) == of_kind("reject", jobs.sent) | {"poison pill"}
    assert set(deliveries) == jobs.sent
    assert all(max(deliveries[it]) > 1 for it in of_kind("release", jobs.sent))
    assert max(deliveries["poison pill"]) == DELIVERY_LIMIT
    assert backlog(cluster, jobs.group, jobs.topic) == 0
