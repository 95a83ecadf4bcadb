#!/usr/bin/env python3
"""Writes the fixture of one release with that release's program: `write.py RELEASE PROGRAM`. It needs kcat.

RELEASE.tar.xz gets the data directories of three nodes, their stores and keys, and a backup. RELEASE.jsonl gets
commands, and what the release itself printed for them when it was started on those directories again.

The same resources are written twice. Those named `a.*` precede a restart, so they are in checkpoints. Those named `b.*`
follow it, and nodes 1 and 2 are then killed, so they have to replay them from their logs. Node 3 stops in order.

A fixture must read the same in any year, so nothing in it may expire. Never write a committed fixture again.
"""

import argparse
import json
import re
import shlex
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

# The feature level of each release.
LEVELS = {"0.1.0-level-1": 1, "0.1.0-level-2": 2, "0.2.0": 3, "0.3.0": 4, "0.4.0": 5, "0.5.0": 6}
NODES = (1, 2, 3)
ENCRYPTED_NODE = 2
FAR_FUTURE = "2200-01-01T00:00:00Z"
WAIT_SECONDS = 60

# Fields that describe the running cluster, and not its stored data.
TRANSIENT_FIELDS = {"caught_up_in", "coordinator", "loses_messages_in", "oldest_seconds", "partition_status", "used"}

type Row = dict[str, Any]


@dataclass
class Check:
    """A command whose output the test compares."""

    command: str
    # The number of rows that the release must print.
    count: int | None = None
    # Whether a cluster that was restored from the backup prints the same.
    in_backup: bool = True


@dataclass
class Cluster:
    """Three nodes of a release. All paths are relative to `home`, so that no stored file names this machine's."""

    program: Path
    level: int
    home: Path
    processes: dict[int, subprocess.Popen[bytes]] = field(default_factory=dict)
    checks: list[Check] = field(default_factory=list)
    # The lines of RELEASE.jsonl.
    expected: list[Row] = field(default_factory=list)

    def address(self, node: int, *, peer: bool = False) -> str:
        """The nodes store their addresses, so these lie outside of the ports that tests use."""
        return f"127.0.0.1:{7400 + 10 * self.level + node + 5 * peer}"

    def settings(self, node: int) -> list[str]:
        voters = ",".join(f"{voter}={self.address(voter, peer=True)}" for voter in NODES)
        settings = [f"node.id={node}", f"node.data_dir=node-{node}", f"cluster.voters={voters}", "listen.metrics="]
        settings += [f"listen.client={self.address(node)}", f"listen.peer={self.address(node, peer=True)}"]
        if self.level >= 3:
            settings.append("blobs.store=blobs")
        if self.level >= 3 and node == ENCRYPTED_NODE:
            settings.append("storage.key_file=master.key")
        if self.level >= 4:
            settings += ["blobs.key_file=stores.key", "tier.store=tier", "tier.key_file=stores.key"]
        return settings

    def start(self) -> None:
        for node in NODES:
            command = [str(self.program), "server", *(f"--set={setting}" for setting in self.settings(node))]
            with (self.home / f"node-{node}.log").open("ab") as log:
                self.processes[node] = subprocess.Popen(command, cwd=self.home, stderr=log)
        self.run(f"cluster health --wait --timeout {WAIT_SECONDS}s")

    def stop(self, *nodes: int) -> None:
        for node in nodes:
            self.processes[node].terminate()
        for node in nodes:
            self.processes.pop(node).wait()

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill()
        while self.processes:
            self.processes.popitem()[1].wait()

    def run(self, command: str, stdin: str = "") -> str:
        environment = {"HOME": str(self.home), "QUORATE_SERVER": ",".join(map(self.address, NODES))}
        if (self.home / "admin.key").exists():
            environment["QUORATE_KEY_FILE"] = "admin.key"
        return self.execute([str(self.program), *shlex.split(command)], stdin, environment)

    def execute(self, command: list[str], stdin: str, environment: dict[str, str] | None) -> str:
        result = subprocess.run(
            command,
            input=stdin,
            cwd=self.home,
            env=environment,
            text=True,
            capture_output=True,
            timeout=2 * WAIT_SECONDS,
            check=False,
        )
        if result.returncode != 0:
            raise RuntimeError(f"{shlex.join(command)} failed:\n{result.stdout}{result.stderr}")
        return result.stdout

    def rows(self, command: str) -> list[Row]:
        return [json.loads(line) for line in self.run(f"{command} -o json").splitlines()]

    def topic(self, name: str, options: str = "") -> None:
        self.run(f"topic create {name} --retention forever {options}")

    def expect_messages(self, topic: str, count: int, *, in_backup: bool = True) -> None:
        """Waits until a topic has this many messages, and lets the test compare them."""
        command = f"read {topic} --from earliest --exit"
        wait(f"{topic} has {count} messages", lambda: len(self.rows(command)) == count)
        self.checks.append(Check(command, count, in_backup))

    def expect_deliveries(self, subscription: str, count: int, *, in_backup: bool = True) -> None:
        self.checks.append(Check(f"sub {subscription} --count {count}", count, in_backup))


def wait(what: str, is_true: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_true():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.2)


def write_access(cluster: Cluster, part: str) -> None:
    if part == "a":
        cluster.run("access key create admin --role admin --on * --file admin.key")
        cluster.run("access mode observed")
        cluster.run("access mode closed")
        (cluster.home / "ca.pem").write_text(cluster.run("access ca"))
    cluster.run(f"access key create {part}.shop --role publisher --on {part}.* --file {part}.key")
    cluster.run(f"access grant key:{part}.shop reader --on {part}.orders")
    cluster.run(f"access quota set key:{part}.shop --in 10MB")
    if cluster.level >= 4:
        cluster.run(f"access password {part}.shop --file -", "a password for tests only\n")
    cluster.checks.append(Check(f"access whoami --key-file {part}.key", 1, in_backup=cluster.level >= 3))


def write_orders(cluster: Cluster, part: str) -> None:
    """Messages of every kind, and subscriptions that are part of the way through them."""
    topic = f"{part}.orders"
    cluster.topic(topic, "--partitions 2 --max-message-bytes 65536 --label team=shop")
    cluster.topic(f"{part}.dead")
    create = f"subscription create --topic {topic}"
    cluster.run(f"{create} {part}.billing --ordered --ack-deadline 45s --retry fixed:2s --label team=billing")
    cluster.run(f"{create} {part}.fragile --dead-letter-topic {part}.dead --max-attempts 1 --filter 'priority == 7'")
    cluster.run(f"""{create} {part}.europe --filter 'attributes["region"] == "eu"'""")
    cluster.run(f"{create} {part}.retrying --retry fixed:3s --filter 'priority == 7'")
    if cluster.level >= 3:
        cluster.run(f"{create} {part}.paused --paused --breaker")
    if cluster.level >= 4:
        cluster.run(f"{create} {part}.limited --max-deliveries-per-second 10")

    cluster.run(f"pub {topic} --key anna -H region=eu one two three four five")
    cluster.run(f"sub {part}.billing --count 3")
    cluster.run(f"pub {topic} --key bert -H region=us --compression lz4 {'six' * 100}")
    cluster.run(f"pub {topic} --partition 0 --compression zstd {'seven' * 100}")
    cluster.run(f"pub {topic} --partition 1 --compression none {'large' * 1000}")
    cluster.run(f"pub {topic} --partition 0 --priority 7 urgent")
    cluster.run(f"pub {topic} --partition 1 --delay 1s due")
    cluster.run(f"pub {topic} --partition 0 --deliver-at {FAR_FUTURE} -H region=eu 'not due'")
    [deleted] = cluster.rows(f"pub {topic} --partition 1 deleted")
    cluster.run(f"message delete {deleted['message_ids'][0]}")
    cluster.run(f"sub {part}.fragile --nack 'no stock' --count 1")
    cluster.run(f"sub {part}.retrying --nack busy --count 1")

    cluster.expect_messages(f"{part}.dead", 1)
    cluster.checks.append(Check(f"read {topic} --from earliest --exit"))
    # Each of the two subscriptions of `a` also gets the message that `write` publishes after the restart.
    cluster.expect_deliveries(f"{part}.billing", 7 + (part == "a"))
    cluster.expect_deliveries(f"{part}.europe", 5 + (part == "a"))
    cluster.expect_deliveries(f"{part}.retrying", 1)
    cluster.checks += [Check(f"sub {part}.{name} --exit", 0) for name in ("billing", "fragile")]


def write_transactions(cluster: Cluster, part: str) -> None:
    """A transaction into a stream's topic and a plain one, whose messages a route copies."""
    for topic in ("bills", "copies"):
        cluster.topic(f"{part}.{topic}")
    cluster.topic(f"{part}.accounts", "--keyed")
    cluster.run(f"route create {part}.copier --from {part}.bills --to {part}.copies --set 'via=\"copier\"'")
    messages = [
        {"topic": f"{part}.bills", "data": "bill"},
        {"topic": f"{part}.accounts", "ordering_key": "bert", "data": "charged"},
    ]
    cluster.run("transaction commit", "".join(json.dumps(message) + "\n" for message in messages))
    cluster.run(f"stream append {part}.accounts anna opened paid --expect none")
    for topic, count in ("bills", 1), ("copies", 1), ("accounts", 3):
        cluster.expect_messages(f"{part}.{topic}", count)
    cluster.checks.append(Check(f"stream read {part}.accounts anna", 2))


def write_blob(cluster: Cluster, part: str) -> None:
    cluster.topic(f"{part}.files")
    # The content is JSON, like the output of every other check.
    (cluster.home / "blob.json").write_text(json.dumps({"blob": part}))
    cluster.run(f"pub {part}.files --blob blob.json")
    cluster.expect_messages(f"{part}.files", 1)
    [message] = cluster.rows(f"read {part}.files --from earliest --exit")
    cluster.checks.append(Check(f"blob get {message['message_id']}", 1, in_backup=cluster.level >= 4))


def write_kafka(cluster: Cluster, part: str) -> None:
    topic = f"{part}.kafka"
    cluster.topic(topic)
    key = (cluster.home / "admin.key").read_text().strip()
    login = ["security.protocol=SASL_PLAINTEXT", "sasl.mechanism=PLAIN", "sasl.username=admin", f"sasl.password={key}"]
    kcat = ["kcat", "-P", "-b", cluster.address(1), "-t", topic, "-K:", "-H", "from=kcat", "-z", "gzip"]
    options = [f"-X{option}" for option in [*login, "enable.idempotence=true"]]
    cluster.execute([*kcat, *options], "anna:one\nbert:two\nanna:three\n", None)
    cluster.run(f"group seek {part}.readers --topic {topic} --to 2")
    cluster.expect_messages(topic, 3)
    cluster.checks.append(Check(f"group get {part}.readers", 1))


def write_ledger(cluster: Cluster, part: str) -> None:
    cluster.run(f"ledger keygen example.com/{part} --file {part}-ledger.key")
    cluster.run(f"ledger run {part}.bills --store ledger-{part} --key {part}-ledger.key --once")
    cluster.checks.append(Check(f"ledger audit {part}.bills --store ledger-{part} --key {part}-ledger.audit", 1))


def write_schema(cluster: Cluster, part: str) -> None:
    cluster.topic(f"{part}.typed")
    (cluster.home / "schema.json").write_text('{"type": "object", "required": ["total"]}')
    cluster.run(f"schema put {part}.total schema.json")
    cluster.run(f"schema attach {part}.total {part}.typed")
    cluster.run(f"""pub {part}.typed '{{"total": 1}}'""")
    cluster.expect_messages(f"{part}.typed", 1)
    cluster.checks.append(Check(f"schema get {part}.total", 1))


def write_compacted(cluster: Cluster, part: str) -> None:
    cluster.topic(f"{part}.prices", "--compact")
    for key, price in ("tea", 1), ("milk", 2), ("tea", 3):
        cluster.run(f"pub {part}.prices --key {key} {price}")
    cluster.run(f"topic compact {part}.prices --wait")
    cluster.expect_messages(f"{part}.prices", 2)

    cluster.run(f"kv create {part}.settings")
    for key, value in ("colour", "red"), ("size", "large"), ("colour", "blue"), ("shape", "round"):
        cluster.run(f"kv put {part}.settings {key} {value}")
    cluster.run(f"kv delete {part}.settings size")
    cluster.checks.append(Check(f"kv ls {part}.settings", 2))


def write_queue(cluster: Cluster, part: str) -> None:
    queue = f"{part}.jobs"
    cluster.run(f"topic create {queue} --queue --retention-acknowledged 36500d")
    cluster.run(f"subscription create {part}.workers --topic {queue}")
    cluster.run(f"pub {queue} one two three four")
    cluster.run(f"sub {part}.workers --count 2")
    cluster.expect_messages(queue, 4)
    cluster.expect_deliveries(f"{part}.workers", 2)


def write_unhandled_jobs(cluster: Cluster, part: str) -> None:
    """Two queues, each with a handled job (offset 0), an abandoned one (1), and one that no filter takes (2).

    The leader has announced the last two. `PART.kept` keeps them. `PART.reported` is set to remove them a day later, so
    no check reads its jobs.
    """
    for name, action in ("kept", "keep"), ("reported", "report"):
        queue = f"{part}.{name}"
        cluster.run(f"topic create {queue} --queue --retention-acknowledged 36500d --unhandled {action}")
        for subscription in "archive", "deleted":
            cluster.run(f"subscription create {queue}.{subscription} --topic {queue} --filter 'size > 5'")
        cluster.run(f"pub {queue} handled abandoned other")
        cluster.run(f"sub {queue}.archive --count 2")
        cluster.run(f"sub {queue}.deleted --count 1")
        cluster.run(f"subscription delete {queue}.deleted --yes")
        wait_until_announced(cluster, queue)
    cluster.expect_messages(f"{part}.kept", 3)


def wait_until_announced(cluster: Cluster, queue: str) -> None:
    # Before 0.5.0, a job that one subscription had handled was never abandoned.
    count = 2 if cluster.level >= 6 else 1
    wait("the jobs are announced", lambda: cleanup_status(cluster, queue).get("unhandled", {}).get("messages") == count)


def write_tier(cluster: Cluster, part: str) -> None:
    topic = f"{part}.tiered"
    cluster.topic(topic, "--local-retention 1s")
    cluster.run(f"pub {topic} one two three")
    wait("all is in the tier", lambda: cleanup_status(cluster, topic).get("tier", {}).get("local_start_offset") == 3)
    cluster.expect_messages(topic, 3)


def cleanup_status(cluster: Cluster, name: str) -> Row:
    [topic] = cluster.rows(f"topic get {name}")
    status: Row = topic["partition_status"][0].get("cleanup", {})
    return status


def write_schedules(cluster: Cluster, part: str) -> None:
    topic = f"{part}.ticks"
    cluster.topic(topic)
    cluster.run(
        f"schedule create {part}.nightly --topic {topic} --cron '30 2 * * *' --time-zone Europe/Berlin --paused"
    )
    cluster.run(f"schedule create {part}.often --topic {topic} --every 2s --data tick")
    cluster.run(f"read {topic} --from earliest --count 1")
    cluster.run(f"schedule pause {part}.often")
    cluster.checks.append(Check(f"read {topic} --from earliest --exit"))


# What to write, each from the level of the first release that could.
WRITERS: list[tuple[int, Callable[[Cluster, str], None]]] = [
    (2, write_access),
    (1, write_orders),
    (2, write_transactions),
    (3, write_blob),
    (3, write_kafka),
    (3, write_ledger),
    (4, write_schema),
    (4, write_compacted),
    (4, write_queue),
    (4, write_tier),
    (5, write_unhandled_jobs),
    (5, write_schedules),
]

# The commands that list settings, each from the level of the first release that had it.
LISTS = [
    (1, "topic ls"),
    (1, "subscription ls"),
    (2, "route ls"),
    (4, "schema ls"),
    (5, "schedule ls"),
]
ACCESS_LISTS = ["access mode", "access key ls", "access ls", "access quota ls"]


def lists(cluster: Cluster, *, with_access: bool) -> list[Check]:
    commands = [command for level, command in LISTS if cluster.level >= level]
    return [Check(command) for command in (commands + ACCESS_LISTS if with_access else commands)]


def write_part(cluster: Cluster, part: str) -> None:
    for level, writer in WRITERS:
        if cluster.level >= level:
            writer(cluster, part)


def write_backup(cluster: Cluster) -> None:
    has_access = cluster.level >= 3
    cluster.run("backup create backup --with-access" if has_access else "backup create backup")
    for check in lists(cluster, with_access=has_access):
        record(cluster, check, ["backup"])


def kill_with_unconfirmed_queue(cluster: Cluster) -> None:
    """Makes a topic a queue, and kills the nodes before the leader has confirmed which of its messages were handled."""
    cluster.topic("b.converted")
    cluster.run("subscription create b.early --topic b.converted")
    cluster.run("pub b.converted handled waiting")
    cluster.run("sub b.early --count 1")
    cluster.expect_messages("b.converted", 2, in_backup=False)
    cluster.expect_deliveries("b.early", 1, in_backup=False)
    cluster.run("topic update b.converted --queue --retention-acknowledged 36500d --unhandled keep")
    cluster.kill()

    # A command's log entry is 01 01, a term of eight bytes, and a tag. Tag 61 begins the bitmap, and 69 confirms it.
    journal = max((cluster.home / "node-1/journal").iterdir(), key=lambda file: file.stat().st_mtime).read_bytes()
    if re.findall(rb"(?s)\x01\x01.\x00{7}([\x3d\x45])", journal)[-1] != bytes([61]):
        raise RuntimeError("the leader confirmed the queue before it was killed; run this script again")


def write(cluster: Cluster) -> None:
    if cluster.level >= 3:
        cluster.run("master-key create master.key")
        (cluster.home / "blobs").mkdir()
    if cluster.level >= 4:
        cluster.run("master-key create stores.key")
        (cluster.home / "tier").mkdir()
    cluster.start()
    write_part(cluster, "a")
    cluster.stop(*NODES)

    cluster.start()
    cluster.run("pub a.orders --key anna -H region=eu 'after the checkpoint'")
    write_part(cluster, "b")
    if cluster.level >= 2:
        write_backup(cluster)
    cluster.stop(3)
    if cluster.level >= 6:
        kill_with_unconfirmed_queue(cluster)
    cluster.kill()


def pack(home: Path, archive: Path) -> None:
    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        # The logs of the nodes and of RocksDB name this machine's paths.
        path = Path(member.name)
        if path.match("node-?.log") or path.name.startswith("LOG"):
            return None
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        return member

    with tarfile.open(archive, "w:xz", preset=9) as tar:
        for path in sorted(home.iterdir()):
            tar.add(path, path.name, filter=anonymous)


def stored_fields(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: stored_fields(inner) for name, inner in value.items() if name not in TRANSIENT_FIELDS}
    if isinstance(value, list):
        return [stored_fields(inner) for inner in value]
    return value


def record(cluster: Cluster, check: Check, sources: list[str]) -> None:
    rows = stored_fields(cluster.rows(check.command))
    if check.count is not None and len(rows) != check.count:
        raise RuntimeError(f"`{check.command}` printed {len(rows)} rows instead of {check.count}: {rows}")
    cluster.expected.append({"command": check.command, "sources": sources, "rows": rows})


def record_directories(cluster: Cluster) -> None:
    cluster.start()
    for check in lists(cluster, with_access=cluster.level >= 2):
        record(cluster, check, ["directories"])
    for check in cluster.checks:
        in_backup = check.in_backup and cluster.level >= 2
        record(cluster, check, ["directories", "backup"] if in_backup else ["directories"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("release", choices=LEVELS)
    parser.add_argument("program", type=Path)
    arguments = parser.parse_args()
    here = Path(__file__).parent

    with tempfile.TemporaryDirectory() as home:
        cluster = Cluster(arguments.program.resolve(), LEVELS[arguments.release], Path(home))
        try:
            write(cluster)
            pack(cluster.home, here / f"{arguments.release}.tar.xz")
            record_directories(cluster)
        except Exception:
            for log in cluster.home.glob("node-?.log"):
                print(log.name, *log.read_text().splitlines()[-10:], sep="\n")
            raise
        finally:
            cluster.kill()
    (here / f"{arguments.release}.jsonl").write_text("".join(json.dumps(line) + "\n" for line in cluster.expected))


if __name__ == "__main__":
    main()
