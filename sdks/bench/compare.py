"""Starts three nodes of each broker, runs the clients in interleaved rounds, and prints a table of medians.

In a round, a client publishes random messages of 1 KiB to a new partition or stream with three replicas. In the load
`pipelined` it has 1,000 in flight, and then consumes and acknowledges them. In the load `tasks`, 256 tasks each await
one publish at a time. The client prints the seconds and the processor seconds of each step.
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
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from quorate.testing import DevCluster

BROKERS = ("quorate", "nats")
STEPS = {"pipelined": ("publish", "consume"), "tasks": ("256 tasks",)}

# By step, its `seconds` and `cpu_seconds`.
Round = dict[str, dict[str, float]]


def free_addresses(count: int) -> list[str]:
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


@contextmanager
def nats_cluster(binary: str) -> Iterator[list[str]]:
    """Runs JetStream with its default durability: no fsync before an acknowledgement."""
    addresses = free_addresses(6)
    routes = ", ".join(f"nats://{address}" for address in addresses[3:])
    with tempfile.TemporaryDirectory(prefix="nats-") as directory, ExitStack() as stack:
        for node in range(3):
            config = Path(directory, f"n{node}.conf")
            config.write_text(
                f'server_name: n{node}\nlisten: {addresses[node]}\njetstream {{ store_dir: "{directory}/{node}" }}\n'
                f"cluster {{ name: bench, listen: {addresses[3 + node]}, routes: [{routes}] }}\n"
            )
            process = stack.enter_context(subprocess.Popen([binary, "-c", config], stderr=subprocess.DEVNULL))
            stack.callback(process.kill)
        yield addresses[:3]


def client_round(command: list[str], broker: str, servers: list[str], name: str, count: int, load: str) -> Round:
    arguments = [broker, ",".join(servers), name, str(count), load]
    result: Round = json.loads(subprocess.check_output([*command, *arguments], timeout=300))
    return result


def rust_round(cluster: DevCluster, count: int) -> Round:
    """Runs the load `tasks` with `quorate bench pub`, which uses the Rust SDK."""
    load = "--partitions 1 --replication-factor 3 --in-flight 256 --size 1024 --payload random --warm-up 0s"
    result = json.loads(cluster.cli("bench", "pub", *load.split(), "--messages", str(count), "--output", "json"))
    if result["published"] != count:
        sys.exit(f"`quorate bench pub` published {result['published']} of {count} messages: {result['errors']}")
    return {"256 tasks": {"seconds": result["seconds"], "cpu_seconds": result["client_cpu_seconds"]}}


def row(title: str, count: int, results: list[list[dict[str, float]]]) -> str:
    """Formats the rounds of one step. `results` has those of Quorate, and then those of NATS."""
    rates = [[count / it["seconds"] for it in rounds] for rounds in results]
    cells = [f"{median(it):,.0f} ({min(it):,.0f}–{max(it):,.0f})" for it in rates]
    cells.append(f"{median(ours / theirs for ours, theirs in zip(*rates, strict=True)):.2f}")
    cells += [f"{median(it['cpu_seconds'] for it in rounds) / count * 1e6:.1f}" for rounds in results]
    return f"| {title} | {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(prog="run.sh", description=__doc__)
    parser.add_argument("--go-client", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--rounds", type=int, default=5, help="default: 5")
    parser.add_argument("--python-messages", type=int, default=20_000, help="per round; 0 skips Python")
    parser.add_argument("--go-messages", type=int, default=60_000, help="per round; 0 skips Go")
    parser.add_argument("--rust-messages", type=int, default=60_000, help="per round of `tasks`; 0 skips Rust")
    parser.add_argument("--load", choices=list(STEPS), help="default: both")
    options = parser.parse_args()
    if not (nats := shutil.which(os.environ.get("NATS_SERVER") or "nats-server")):
        sys.exit("put nats-server in PATH, or set NATS_SERVER")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    clients = {
        "Python": ([sys.executable, str(Path(__file__).with_name("client.py"))], options.python_messages),
        "Go": ([options.go_client], options.go_messages),
        # Only NATS gets this command.
        "Rust": ([options.go_client], options.rust_messages),
    }
    loads = [options.load] if options.load else list(STEPS)
    cases = [
        (load, language, command, count)
        for load in loads
        for language, (command, count) in clients.items()
        if count and (language != "Rust" or load == "tasks")
    ]
    results = defaultdict(list)
    with nats_cluster(nats) as nats_servers, DevCluster(nodes=3) as cluster:
        servers = {"quorate": cluster.servers, "nats": nats_servers}
        for number in range(options.rounds):
            for load, language, command, count in cases:
                name = f"{language.lower()}-{load}-{number}"
                for broker in BROKERS[:: -1 if number % 2 else 1]:
                    if (language, broker) == ("Rust", "quorate"):
                        result = rust_round(cluster, count)
                    else:
                        result = client_round(command, broker, servers[broker], name, count, load)
                    results[load, language, broker].append(result)
    print(subprocess.check_output([nats, "--version"], text=True))
    print("| client | Quorate, messages/s | NATS, messages/s | Quorate / NATS | Quorate, µs | NATS, µs |")
    print("|---|---|---|---|---|---|")
    for load, language, _, count in cases:
        title = "Rust (beside nats.go)" if language == "Rust" else language
        for step in STEPS[load]:
            rounds = [[result[step] for result in results[load, language, broker]] for broker in BROKERS]
            print(row(f"{title}, {step}", count, rounds))


if __name__ == "__main__":
    main()
