"""Starts three nodes of each broker, runs the clients in interleaved rounds, and prints a table of medians.

README.md describes the loads. A client prints the seconds and the CPU seconds of each of its steps.
"""

import argparse
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import uuid
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from quorate.testing import DevCluster

HERE = Path(__file__).parent

# By step, its `seconds` and `cpu_seconds`.
type Round = dict[str, dict[str, float]]


@dataclass(frozen=True)
class Case:
    """One client under one load."""

    client: str
    load: str
    count: int
    # The arguments of the interpreter. The other languages have none.
    script: tuple[str, ...] = ()

    @property
    def peer(self) -> str:
        return "NATS with fsync" if self.load == "loop" else "NATS"


def cases(options: argparse.Namespace) -> Iterator[Case]:
    messages = options.python_messages
    for load in ("pipelined", "tasks"):
        yield Case("Python, asyncio", load, messages, (str(HERE / "client.py"),))
        yield Case("Go", load, options.go_messages)
    yield Case("Rust (beside nats.go)", "tasks", options.rust_messages)
    for style in ("blocking", "asyncio"):
        script = (str(HERE / "python_loads.py"), style)
        for load, count in (("small", messages * 2), ("loop", messages // 20), ("request", messages // 10)):
            yield Case(f"Python, {style}", load, count, script)
    yield Case("Python, blocking", "script", messages // 2_000, (str(HERE / "python_loads.py"), "blocking"))


def free_addresses(count: int) -> list[str]:
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


@contextmanager
def nats_cluster(binary: str, *, fsync: bool) -> Iterator[list[str]]:
    """Runs JetStream. By default, it doesn't sync before an acknowledgement."""
    sync = ", sync_interval: always" if fsync else ""
    addresses = free_addresses(6)
    routes = ", ".join(f"nats://{address}" for address in addresses[3:])
    with tempfile.TemporaryDirectory(prefix="nats-") as directory, ExitStack() as stack:
        for node in range(3):
            config = Path(directory, f"n{node}.conf")
            config.write_text(
                f"server_name: n{node}\nlisten: {addresses[node]}\n"
                f'jetstream {{ store_dir: "{directory}/{node}"{sync} }}\n'
                f"cluster {{ name: bench, listen: {addresses[3 + node]}, routes: [{routes}] }}\n"
            )
            process = stack.enter_context(subprocess.Popen([binary, "-c", config], stderr=subprocess.DEVNULL))
            stack.callback(process.kill)
        yield addresses[:3]


def client_round(program: str, case: Case, broker: str, servers: list[str]) -> Round:
    arguments = [*case.script, broker, ",".join(servers), f"bench-{uuid.uuid4().hex}", str(case.count), case.load]
    result: Round = json.loads(subprocess.check_output([program, *arguments], timeout=300))
    return result


def rust_round(cluster: DevCluster, count: int) -> Round:
    """Runs the load `tasks` with `quorate bench pub`, which uses the Rust SDK."""
    load = "--partitions 1 --replication-factor 3 --in-flight 256 --size 1024 --payload random --warm-up 0s"
    result = json.loads(cluster.cli("bench", "pub", *load.split(), "--messages", str(count), "--output", "json"))
    if result["published"] != count:
        sys.exit(f"`quorate bench pub` published {result['published']} of {count} messages: {result['errors']}")
    return {"256 tasks": {"seconds": result["seconds"], "cpu_seconds": result["client_cpu_seconds"]}}


def row(case: Case, step: str, rounds: dict[str, list[Round]]) -> str:
    """Formats one step. `rounds` has the results of "Quorate", the case's peer, and perhaps "earlier"."""
    rates = {side: [case.count / result[step]["seconds"] for result in results] for side, results in rounds.items()}

    def rate(side: str) -> str:
        return f"{median(rates[side]):,.0f} ({min(rates[side]):,.0f}–{max(rates[side]):,.0f})"

    def ratio(side: str) -> str:
        if side not in rates:
            return ""
        return f"{median(ours / theirs for ours, theirs in zip(rates['Quorate'], rates[side], strict=True)):.2f}"

    def cpu(side: str) -> str:
        return f"{median(result[step]['cpu_seconds'] for result in rounds[side]) / case.count * 1e6:.1f}"

    cells = [rate("Quorate"), rate(case.peer), ratio(case.peer), cpu("Quorate"), cpu(case.peer), ratio("earlier")]
    return f"| {case.client}, {step} | {' | '.join(cells)} |"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="run.sh", description=__doc__)
    parser.add_argument("--go-client", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--earlier-python", help=argparse.SUPPRESS)
    parser.add_argument("--rounds", type=int, default=5, help="default: 5")
    parser.add_argument("--python-messages", type=int, default=20_000, help="scales Python's loads; 0 skips Python")
    parser.add_argument("--go-messages", type=int, default=60_000, help="per round; 0 skips Go")
    parser.add_argument("--rust-messages", type=int, default=60_000, help="per round of `tasks`; 0 skips Rust")
    loads = ["pipelined", "tasks", "small", "loop", "request", "script"]
    parser.add_argument("--load", choices=loads, action="append", help="can be repeated; default: all")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    if not (nats := shutil.which(os.environ.get("NATS_SERVER") or "nats-server")):
        sys.exit("put nats-server in PATH, or set NATS_SERVER")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    chosen = [case for case in cases(options) if case.count and (not options.load or case.load in options.load)]
    results: dict[Case, dict[str, list[Round]]] = {case: defaultdict(list) for case in chosen}

    with (
        nats_cluster(nats, fsync=False) as plain,
        nats_cluster(nats, fsync=True) as syncing,
        DevCluster(nodes=3) as cluster,
    ):

        def run(case: Case, side: str) -> Round:
            program = sys.executable if case.script else options.go_client
            if side == case.peer:
                return client_round(program, case, "nats", plain if side == "NATS" else syncing)
            if case.client.startswith("Rust"):
                return rust_round(cluster, case.count)
            program = options.earlier_python if side == "earlier" else program
            return client_round(program, case, "quorate", cluster.servers)

        for number in range(options.rounds):
            for case in chosen:
                sides = ["Quorate", case.peer, *(["earlier"] if case.script and options.earlier_python else [])]
                for side in sides[:: -1 if number % 2 else 1]:
                    results[case][side].append(run(case, side))

    print(subprocess.check_output([nats, "--version"], text=True))
    print("| client | Quorate, a second | NATS, a second | Quorate / NATS | Quorate, µs | NATS, µs | now / earlier |")
    print("|---|---|---|---|---|---|---|")
    for case, rounds in results.items():
        for step in rounds["Quorate"][0]:
            print(row(case, step, rounds))


if __name__ == "__main__":
    main()
