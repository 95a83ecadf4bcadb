"""A cluster of processes on this machine, in which each node can run another version."""

import json
import os
import random
import shlex
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

PATIENCE_SECONDS = 90


class Failure(Exception):
    """The cluster didn't do what it promises."""


def require(condition: object, complaint: str) -> None:
    if not condition:
        raise Failure(complaint)


def eventually(attempt: Callable[[], object]) -> None:
    """Repeats `attempt` until it raises no `Failure`."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        try:
            attempt()
            return
        except Failure:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


def free_addresses(count: int) -> list[str]:
    """Uses ports below the ephemeral ones, so that no client takes that of a node while it restarts."""
    found: set[str] = set()
    while len(found) < count:
        port = random.randrange(20_000, 30_000)
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        found.add(f"127.0.0.1:{port}")
    return list(found)


class Node:
    def __init__(self, directory: Path, settings: dict[str, str], env: dict[str, str]) -> None:
        self.settings = {"node.data_dir": str(directory), **settings}
        self.env = env
        self.log = directory.with_suffix(".log")
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, binary: Path, *settings: str) -> subprocess.Popen[bytes]:
        options = [f"--set={it}" for it in [*map("=".join, self.settings.items()), *settings]]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen([binary, "server", *options], env=self.env, stdout=log, stderr=log)
        return self.process

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def stop(self) -> None:
        if self.process and self.is_running():
            self.process.terminate()
            code = self.process.wait(PATIENCE_SECONDS)
            require(code == 0, f"a node stopped with exit code {code}: see {self.log}")

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()


class Cluster:
    """Nodes that share a tier in a directory. None runs at first."""

    def __init__(self, directory: Path, size: int) -> None:
        # Neither the user's variables nor a selected context may lead a command to another cluster.
        self.env = {"PATH": os.environ["PATH"], "HOME": str(directory)}
        (directory / "tier").mkdir()
        ids, addresses = range(1, size + 1), free_addresses(3 * size)
        client, peer, metrics = (dict(zip(ids, addresses[first::3], strict=True)) for first in range(3))
        shared = {
            "cluster.voters": ",".join(f"{it}={peer[it]}" for it in ids),
            "tier.store": str(directory / "tier"),
            "tier.grace_ms": "5s",
        }
        self.nodes: dict[int, Node] = {}
        for it in ids:
            own = {"listen.client": client[it], "listen.peer": peer[it], "listen.metrics": metrics[it]}
            self.nodes[it] = Node(directory / f"node-{it}", {"node.id": str(it), **own, **shared}, dict(self.env))
        self.env["QUORATE_SERVER"] = ",".join(client.values())

    def attempt(self, binary: Path, line: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = [str(binary), *shlex.split(line)]
        return subprocess.run(
            command,
            env=self.env,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            timeout=2 * PATIENCE_SECONDS,
        )

    def run(self, binary: Path, line: str, stdin: str = "") -> str:
        done = self.attempt(binary, line, stdin)
        require(done.returncode == 0, f"`quorate {line}` ended with {done.returncode}: {done.stdout}{done.stderr}")
        return done.stdout

    def objects(self, binary: Path, line: str) -> list[Any]:
        return [json.loads(it) for it in self.run(binary, f"{line} --output json").splitlines()]

    def wait_until_healthy(self, binary: Path) -> None:
        self.run(binary, f"cluster health --wait {PATIENCE_SECONDS}s")

    def roll(self, binary: Path, *settings: str) -> None:
        for node in self.nodes.values():
            node.stop()
            node.start(binary, *settings)
            self.wait_until_healthy(binary)

    def kill(self) -> None:
        for node in self.nodes.values():
            node.kill()
