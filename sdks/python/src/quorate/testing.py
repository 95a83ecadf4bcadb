"""Throwaway clusters and made-up deliveries for tests. `quorate.pytest_plugin` offers a cluster as a fixture."""

import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import Any, Self

from ._blocking import Client
from ._client import AsyncClient
from ._credentials import Tls
from ._fake_delivery import AsyncFakeDelivery, FakeDelivery

__all__ = ["AsyncFakeDelivery", "DevCluster", "FakeDelivery"]

# Stops the nodes once its input ends, as when the process that has started them is killed.
_WATCHDOG = 'read -r line; "$0" dev kill all; "$0" dev stop; rm -rf "$1"'
# How long `leader` waits for an election, and its pause between two looks.
_ELECTION_SECONDS = 60
_POLL_SECONDS = 0.05


class DevCluster:
    """Local nodes on free ports, with their data in a temporary directory. Close it, or use `with`.

    It runs `quorate dev`, apart from your own development cluster and contexts. The nodes end with this process,
    even if it is killed.

    Args:
        nodes: 1 to 9.
        secure: Enforces access control, and uses TLS. `key_file` then has an administrator's key.
        binary: The `quorate` program. By default `QUORATE_BIN`, that of the wheel `quorate-server`, or the one in
            `PATH`.
        advertise: The address of a proxy for each node, in the order of their ids. The nodes give these to clients
            instead of their own, so that no client goes around the proxies.

    Attributes:
        servers: The addresses for clients, in the order of the nodes' ids, which start at 1.
        listen_addresses: The nodes' own addresses, to which the proxies of `advertise` must forward.
        env: The environment variables with which `Client()` and the CLI connect to this cluster.
    """

    def __init__(
        self, nodes: int = 1, *, secure: bool = False, binary: str | None = None, advertise: Sequence[str] = ()
    ) -> None:
        if isinstance(advertise, str):
            raise TypeError(f"advertise is {advertise!r}; it must be a list with an address for each node")
        name = binary or os.environ.get("QUORATE_BIN") or _program_of_wheel() or "quorate"
        if not (found := shutil.which(name)):
            advice = "install the wheel quorate-server, put `quorate` in PATH, or set QUORATE_BIN"
            raise FileNotFoundError(f"can't find the program {name!r}: {advice}")
        self._binary = os.path.abspath(found)
        # The ids of the nodes that `kill` or `freeze` has hit since the last `_undo_faults`.
        self._faulted: set[int] = set()
        self._directory = Path(tempfile.mkdtemp(prefix="quorate-"))
        data = self._directory / "data"
        self._watchdog = subprocess.Popen(
            ["sh", "-c", _WATCHDOG, self._binary, self._directory],
            env=self._cli_env(),
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            options = ["--nodes", str(nodes), "--data", str(data), *(["--secure"] if secure else [])]
            if advertise:
                options += ["--advertise", ",".join(advertise)]
            started = json.loads(self.cli("dev", "--detach", "--output", "json", *options))
        except BaseException:
            self.close()
            raise
        self.listen_addresses: list[str] = [node["client"] for node in started["nodes"]]
        self.servers: list[str] = list(advertise or self.listen_addresses)
        self.key_file = data / "admin.key" if secure else None
        self.tls = Tls(data / "ca.pem") if secure else None
        self.env = {"QUORATE_SERVER": ",".join(self.servers)}
        if secure:
            self.env |= {"QUORATE_KEY_FILE": str(self.key_file), "QUORATE_CA_FILE": str(data / "ca.pem")}

    def client(self) -> Client:
        """Returns a new blocking client."""
        return Client(self.servers, key_file=self.key_file, tls=self.tls)

    def async_client(self) -> AsyncClient:
        """Returns a new asyncio client."""
        return AsyncClient(self.servers, key_file=self.key_file, tls=self.tls)

    def cli(self, *arguments: str) -> str:
        """Runs a command against this cluster, such as `cli("topic", "ls")`, and returns its output."""
        done = self._run(*arguments)
        if done.returncode:
            raise RuntimeError(f"`quorate {' '.join(arguments)}` failed: {done.stderr.strip()}")
        return done.stdout

    def leader(self, topic: str, partition: int = 0) -> int:
        """Returns the id of the node that leads a partition. Waits until a running node does, as after a fault."""
        deadline = time.monotonic() + _ELECTION_SECONDS
        while time.monotonic() < deadline:
            running = {node["node_id"]: node["client"] for node in self._nodes() if node["state"] == "running"}
            if not running:
                raise RuntimeError(f"topic {topic!r} has no leader, because no node is running")

            statuses = self._describe(topic, list(running.values()))["partition_status"]
            if partition not in range(len(statuses)):
                raise ValueError(f"partition is {partition!r}; topic {topic!r} has 0 to {len(statuses) - 1}")
            leader: int = statuses[partition].get("leader_node_id") or 0
            if leader in running:
                return leader
            time.sleep(_POLL_SECONDS)
        raise TimeoutError(f"partition {partition} of {topic!r} has had no leader for {_ELECTION_SECONDS} s")

    def kill(self, node: int) -> None:
        """Kills a node with SIGKILL, as in a crash. It keeps its data for `restart`."""
        self.cli("dev", "kill", str(node))
        self._faulted.add(node)

    def freeze(self, node: int) -> None:
        """Stops a node with SIGSTOP, as if its machine hung: its connections stay open, but nothing answers."""
        self.cli("dev", "pause", str(node))
        self._faulted.add(node)

    def resume(self, node: int) -> None:
        """Lets a frozen node continue."""
        self.cli("dev", "resume", str(node))

    def restart(self, node: int) -> None:
        """Stops a node gracefully unless it was killed, starts it with its data, and waits until it responds."""
        self.cli("dev", "restart", str(node))

    def kill_leader(self, topic: str, partition: int = 0) -> int:
        """Kills the leader of a partition, and returns its id."""
        self.kill(node := self.leader(topic, partition))
        return node

    def freeze_leader(self, topic: str, partition: int = 0) -> int:
        """Freezes the leader of a partition, and returns its id."""
        self.freeze(node := self.leader(topic, partition))
        return node

    def restart_leader(self, topic: str, partition: int = 0) -> int:
        """Restarts the leader of a partition gracefully, as an upgrade does, and returns its id."""
        self.restart(node := self.leader(topic, partition))
        return node

    def heal(self) -> None:
        """Resumes the frozen nodes, and restarts the killed ones."""
        self._heal(self._nodes())

    def _undo_faults(self) -> None:
        """Heals only the nodes that `kill` or `freeze` has hit. A suite may need others to stay down between tests."""
        if self._faulted:
            self._heal([node for node in self._nodes() if node["node_id"] in self._faulted])
            self._faulted.clear()

    def _heal(self, nodes: list[dict[str, Any]]) -> None:
        # Resuming comes first, because a restarted node may wait for a majority.
        for node in nodes:
            if node["state"] == "paused":
                self.resume(node["node_id"])

        for node in nodes:
            if node["state"] == "stopped":
                try:
                    self.restart(node["node_id"])
                except RuntimeError:
                    # A node that was removed from the cluster can't start again, and the attempt unlists it.
                    if any(it["node_id"] == node["node_id"] for it in self._nodes()):
                        raise

    def close(self) -> None:
        """Stops the nodes, and deletes their data."""
        if self._directory.exists():
            # Killing is faster than a graceful stop. Both commands fail if no node was started.
            self._run("dev", "kill", "all")
            self._run("dev", "stop")
            shutil.rmtree(self._directory)
        with self._watchdog:
            self._watchdog.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _nodes(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.cli("dev", "status", "--output", "json").splitlines()]

    def _describe(self, topic: str, addresses: list[str]) -> Any:
        """Asks only the given nodes, because a frozen node or a proxy with a fault would delay the answer."""
        options = ["--server", ",".join(addresses), "--output", "json"]
        if self.key_file:
            options += ["--key-file", str(self.key_file), "--ca-file", self.env["QUORATE_CA_FILE"]]
        return json.loads(self.cli("topic", "get", *options, "--", topic))

    def _run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        env = self._cli_env()
        command = [self._binary, *arguments]
        return subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)

    def _cli_env(self) -> dict[str, str]:
        env = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        return env | {f"XDG_{kind}_HOME": str(self._directory / "user") for kind in ("CONFIG", "STATE", "DATA")}


def _program_of_wheel() -> str | None:
    """Finds the program also in a virtual environment that isn't activated."""
    try:
        files = metadata.files("quorate-server") or []
    except metadata.PackageNotFoundError:
        return None
    return next((shutil.which(str(file.locate())) for file in files if file.name == "quorate"), None)
