"""Clusters of real processes for Pub/Sub and Kafka clients. QUORATE_BIN names the binary."""

import contextlib
import itertools
import json
import os
import subprocess
import time

import pytest

# Google's libraries otherwise probe for the metadata server of their cloud.
os.environ.update(NO_GCE_CHECK="true", METADATA_SERVER_DETECTION="none", GCE_METADATA_HOST="127.0.0.1:1")
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "false"

# Keeps Google's code on the loopback interface: connections to any other host go to this proxy, and fail.
DEAD_PROXY = "http://127.0.0.1:1"

# Each cluster gets its own ports, from the range that `cargo xtask test` gives this suite.
FIRST_PORTS = itertools.cycle(range(*map(int, os.environ.get("QUORATE_TEST_PORTS", "10000..20000").split("..")), 32))


class Cluster:
    def __init__(self, home, *options, prefix=()):
        self.home, self.command = home, [*prefix, os.environ["QUORATE_BIN"]]
        self.env = {"PATH": os.environ["PATH"], "HOME": str(home), "TMPDIR": str(home)}
        # `cargo xtask coverage` names the file for the nodes' counters.
        self.env |= {name: value for name, value in os.environ.items() if name == "LLVM_PROFILE_FILE"}
        options = ("--first-port", str(next(FIRST_PORTS)), *options)
        self.servers = self.json("dev", "--ephemeral", "--detach", *options)[0]["servers"]

    def run(self, *arguments):
        done = subprocess.run([*self.command, *arguments], env=self.env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def json(self, *arguments):
        return [json.loads(line) for line in self.run(*arguments, "-o", "json").splitlines()]


@pytest.fixture(scope="module")
def cluster(request, tmp_path_factory):
    started = Cluster(tmp_path_factory.mktemp("home"), *getattr(request.module, "OPTIONS", []))
    os.environ["PUBSUB_EMULATOR_HOST"] = started.servers[0]
    yield started
    started.run("dev", "stop")


def eventually(look, what=None, seconds=120):
    deadline = time.monotonic() + seconds
    while not look():
        assert time.monotonic() < deadline, what and what()
        time.sleep(0.05)


@contextlib.contextmanager
def running(command, folder, env):
    """Runs a program that doesn't end by itself. Yields a function that returns its output so far, and fails if it has ended."""
    output = folder / "output.txt"
    with output.open("w") as file:
        process = subprocess.Popen(command, cwd=folder, env=env, stdout=file)

    def printed():
        assert process.poll() is None, output.read_text()
        return output.read_text()

    try:
        yield printed
    finally:
        process.kill()
        process.wait()
