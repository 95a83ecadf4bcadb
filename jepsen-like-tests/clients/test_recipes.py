"""Runs the commands and programs of docs/guides/recipes.md. The tests supply addresses and the user's own functions."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml
from conftest import DEAD_PROXY, Cluster, eventually
from kafka_clients import Kafka, free_port, java, output, values

HERE = Path(__file__).parent
ROOT = HERE.parents[1]

JAVA_PROGRAM = """
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.serialization.StringDeserializer;

class Mailer {
  static boolean send(String address) {
    System.out.println(address);
    return address.contains("@");
  }

  public static void main(String[] arguments) {
    %s
  }
}
"""

# Fails for the job `broken` until the file `mended` exists.
RESIZE = """
import { existsSync } from "node:fs";
export async function resize(name) {
  if (name === "broken" && !existsSync("mended")) throw new Error("no image");
  console.log("resized", name);
}
"""

WELCOME = """
import mail

app.conf.worker_enable_remote_control = False

@app.task(autoretry_for=[OSError], retry_backoff=True)
def welcome(address):
    mail.send(address)
"""

# The first attempt for `flaky` fails, and the first for `stuck` never ends.
MAIL = """
import pathlib, threading

def send(address):
    tried = pathlib.Path(address)
    first = not tried.exists()
    tried.touch()
    if first and address == "flaky":
        raise OSError("no connection")
    if first and address == "stuck":
        threading.Event().wait()
    with open("sent", "a") as sent:
        sent.write(address + "\\n")
"""

# The big tenant's jobs end only once the file `released` exists.
EXPORTS = """
import os, time

def export(job):
    os.write(1, b"started %s\\n" % job.data)
    while job.ordering_key == "big-tenant" and not os.path.exists("released"):
        time.sleep(0.01)
"""


def block(text: str, page: str = "recipes.md") -> str:
    """Returns the one code block of a guide that contains a text."""
    blocks = re.findall(r"```\w+\n(.*?)```", (ROOT / "docs/guides" / page).read_text(), re.DOTALL)
    [found] = [it for it in blocks if text in it]
    return found


class User:
    """A shell in an empty directory, whose commands reach one cluster."""

    def __init__(self, cluster: Cluster, directory: Path, processes: contextlib.ExitStack) -> None:
        self.cluster, self.directory, self.processes = cluster, directory, processes
        self.gateway = f"127.0.0.1:{free_port()}"
        (directory / "bin").mkdir()
        (directory / "bin/quorate").symlink_to(Path(cluster.command[0]).resolve())
        path = os.pathsep.join([str(directory / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]])
        self.env = {**os.environ, **cluster.env, "PATH": path, "PYTHONDONTWRITEBYTECODE": "1"}
        self.env |= {"https_proxy": DEAD_PROXY, "http_proxy": DEAD_PROXY, "no_proxy": "127.0.0.1"}
        self.env |= {"QUORATE_SERVER": ",".join(cluster.servers)}

    def shell(self, commands: str) -> list[str]:
        commands = commands.replace("127.0.0.1:8080", self.gateway)
        for number, server in enumerate(self.cluster.servers, 1):
            commands = commands.replace(f"broker-{number}:50051", server)
        return ["sh", "-ec", commands]

    def run(self, commands: str) -> str:
        return output(self.shell(commands), cwd=self.directory, env=self.env)

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)

    def start(self, name: str, command: str | list[str]) -> Program:
        arguments = self.shell(command) if isinstance(command, str) else command
        program = Program(arguments, self.directory / f"{name}.log", self.env)
        self.processes.callback(program.kill)
        return program

    def start_gateway(self) -> None:
        gateway = self.start("gateway", block("quorate gateway"))
        gateway.wait_until(lambda: self.gateway in gateway.printed())

    def subscription(self, name: str) -> dict:
        return self.cluster.json("subscription", "get", name)[0]


class Program:
    """A program that doesn't end by itself. It has its own process group, so that `kill` reaches its children."""

    def __init__(self, command: list[str], log: Path, env: dict[str, str]) -> None:
        self.log = log
        with log.open("w") as file:
            self.process = subprocess.Popen(
                command, cwd=log.parent, env=env, stdout=file, stderr=file, start_new_session=True
            )

    def printed(self) -> str:
        return self.log.read_text()

    def wait_until(self, look: Callable[[], object]) -> None:
        eventually(lambda: self.process.poll() is not None or look(), self.printed)
        assert self.process.poll() is None, self.printed()

    def kill(self) -> None:
        if self.process.returncode is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


@pytest.fixture
def user(tmp_path_factory: pytest.TempPathFactory, tmp_path: Path) -> Iterator[User]:
    with contextlib.ExitStack() as processes:
        cluster = Cluster(tmp_path_factory.mktemp("home"))
        processes.callback(cluster.run, "dev", "stop")
        yield User(cluster, tmp_path, processes)


def test_java_retries_a_job_until_it_is_a_dead_letter(user: User) -> None:
    user.run("quorate topic create emails --queue; quorate pub emails ann@example.com nobody")
    code = block("KafkaShareConsumer", "kafka.md").replace("127.0.0.1:50051", user.cluster.servers[0])
    user.write("Mailer.java", JAVA_PROGRAM % code)
    worker = user.start("worker", java("Mailer.java"))
    worker.wait_until(lambda: "nobody" in worker.printed())
    worker.wait_until(lambda: user.subscription("mailer.emails")["backlog_messages"] == 0)
    kafka = Kafka(user.cluster.servers)
    eventually(lambda: values(kafka.read("mailer.emails.dlq")) == ["nobody"])
    lines = worker.printed().splitlines()
    assert (lines.count("ann@example.com"), lines.count("nobody")) == (1, 5)


@pytest.mark.all_clients
def test_node_retries_dead_letters_redrives_and_outlasts_a_node(user: User) -> None:
    shutil.copy(HERE / "node/package.json", user.directory)
    output(["npm", "install", "--silent"], cwd=user.directory)
    user.write("worker.mjs", block("// worker.mjs"))
    user.write("resize.mjs", RESIZE)
    user.run(block("topic create images"))
    user.start_gateway()
    worker = user.start("worker", block("node worker.mjs"))
    worker.wait_until(lambda: "resized cat.png" in worker.printed())

    user.run("quorate pub images broken")
    assert user.run("quorate read failed-images --from earliest --count 1 -o raw") == "broken\n"
    assert re.findall(r"attempt (\d+): Error: no image", worker.printed()) == ["1", "2", "3"]
    user.write("mended", "")
    user.run(block("subscription redrive"))
    worker.wait_until(lambda: "resized broken" in worker.printed())

    node = user.subscription("resizer")["consumers"][0]["node_id"]
    user.cluster.run("dev", "kill", str(node))
    user.run("quorate pub images dog.png")
    worker.wait_until(lambda: "resized dog.png" in worker.printed())


def test_celery_retries_a_task_and_repeats_that_of_a_killed_worker(user: User) -> None:
    # The shortest ack deadline saves 20 s.
    app = block("WaitingPublisher", "celery-and-django.md")
    user.write("tasks.py", app.replace('"ack_deadline_seconds": 30', '"ack_deadline_seconds": 10') + WELCOME)
    user.write("mail.py", MAIL)
    user.write("sent", "")
    user.start_gateway()
    export = f"export PUBSUB_EMULATOR_HOST={user.gateway}"
    submit = """python -c 'import tasks; tasks.welcome.delay("ann@example.com")'"""
    work = "celery --app tasks worker --concurrency 2 --without-gossip --without-heartbeat --without-mingle"

    def sent() -> set[str]:
        return set((user.directory / "sent").read_text().split())

    # Each of these processes exits right after `delay`.
    for address in ["ann@example.com", "flaky", "stuck"]:
        user.run(f"{export}\n{submit.replace('ann@example.com', address)}")
    assert user.subscription("shop.kombu-celery")["backlog_messages"] == 3

    first = user.start("first", f"{export}\n{work}")
    first.wait_until(lambda: sent() == {"ann@example.com", "flaky"} and (user.directory / "stuck").exists())
    first.kill()
    second = user.start("second", f"{export}\n{work}")
    second.wait_until(lambda: "stuck" in sent())
    second.wait_until(lambda: user.subscription("shop.kombu-celery")["backlog_messages"] == 0)
    # A broadcast would have left a subscription that nobody reads, and `diagnose` would report its backlog.
    assert [it["name"] for it in user.cluster.json("subscription", "ls")] == ["shop.kombu-celery"]


class Prometheus:
    """A Prometheus that scrapes the nodes five times a second."""

    def __init__(self, user: User) -> None:
        if not shutil.which("prometheus") and "QUORATE_REQUIRE_TOOLS" not in os.environ:
            pytest.skip("needs prometheus, which `cargo xtask setup --tests` installs")
        self.address = f"127.0.0.1:{free_port()}"
        targets = [it["metrics"] for it in user.cluster.json("dev", "status")]
        job = {"job_name": "quorate", "scrape_interval": "200ms", "static_configs": [{"targets": targets}]}
        user.write("prometheus.yml", yaml.safe_dump({"scrape_configs": [job]}))
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", f"--web.listen-address={self.address}"]
        program = user.start("prometheus", ["prometheus", *options])
        program.wait_until(lambda: "ready to receive web requests" in program.printed())

    def ask(self, path: str, **parameters: object) -> list[dict]:
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as response:
            return json.load(response)["data"]["result"]

    def wait_for(self, query: str, expected: int, **parameters: object) -> None:
        def answer() -> list[float]:
            return [float(it["value"][1]) for it in self.ask("query", query=query, **parameters)]

        eventually(lambda: answer() == [expected], answer)


def test_the_query_for_keda_counts_each_due_job_once_through_a_failover(user: User) -> None:
    [trigger] = yaml.safe_load(block("ScaledObject"))["spec"]["triggers"]
    query, prometheus = trigger["metadata"]["query"], Prometheus(user)
    user.run(block("topic create images"))
    # An empty queue must give 0, because the recipe makes a missing value an error.
    prometheus.wait_for(query, 0)

    # No worker is connected, as after scaling to zero.
    user.run("quorate pub images tomorrow --delay 24h --partition 0; quorate pub images soon --delay 1s")
    user.run("for partition in 0 1 2; do seq 20 | quorate pub images --partition $partition; done")
    prometheus.wait_for('sum(quorate_subscription_backlog_messages{subscription="resizer"})', 62)
    prometheus.wait_for(query, 61)

    began = time.time()
    leader = user.cluster.json("topic", "get", "images")[0]["partition_status"][0]["leader_node_id"]
    user.cluster.run("dev", "kill", str(leader))
    # Prometheus has the figures of the partition from both its old and its new leader.
    series = 'quorate_subscription_backlog_messages{subscription="resizer",partition="0"}'
    prometheus.wait_for(f"count(last_over_time({series}[1m])) > bool 1", 1)
    [history] = prometheus.ask("query_range", query=query, start=began, end=time.time(), step="50ms")
    assert {value for _, value in history["values"]} == {"61"}

    user.run("seq 9 | quorate pub images --partition 0")
    prometheus.wait_for(query, 70)
    user.run("quorate sub resizer --count 70")
    # A minute later, the dead node's figures no longer count.
    prometheus.wait_for(query, 0, time=time.time() + 60)


@pytest.mark.parametrize("ordered", [True, False], ids=["as_printed", "without_order"])
def test_a_small_tenant_overtakes_a_backlog_only_in_an_ordered_subscription(user: User, ordered: bool) -> None:
    commands = block("topic create exports")
    user.run(commands if ordered else commands.replace("create exporter", "create exporter --unordered"))
    user.write("worker.py", block('subscriber("exporter")'))
    user.write("exports.py", EXPORTS)
    worker = user.start("worker", "python worker.py")

    def started() -> list[str]:
        return re.findall(r"started (\w+)", worker.printed())

    if ordered:
        worker.wait_until(lambda: len(started()) >= 2)
        assert sorted(started()) == ["1", "report"]
    else:
        user.write("released", "")
        worker.wait_until(lambda: "report" in started())
        assert started().index("report") > 4900
