"""Starts three nodes of each broker, runs the clients in interleaved rounds, and prints a table of medians.

In a round, a client publishes random messages of 1 KiB to a new partition or stream with three replicas, with 1,000 in
flight. Then it consumes and acknowledges them. It prints the seconds and the processor seconds of both steps.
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
STEPS = ("publish", "consume")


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
    options = parser.parse_args()
    if not (nats := shutil.which(os.environ.get("NATS_SERVER") or "nats-server")):
        sys.exit("put nats-server in PATH, or set NATS_SERVER")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    clients = {
        "Python": ([sys.executable, str(Path(__file__).with_name("client.py"))], options.python_messages),
        "Go": ([options.go_client], options.go_messages),
    }
    clients = {language: client for language, client in clients.items() if client[1]}
    results = defaultdict(list)
    with nats_cluster(nats) as nats_servers, DevCluster(nodes=3) as cluster:
        servers = {"quorate": cluster.servers, "nats": nats_servers}
        for number in range(options.rounds):
            for language, (command, count) in clients.items():
                for broker in BROKERS[:: -1 if number % 2 else 1]:
                    arguments = [broker, ",".join(servers[broker]), f"{language.lower()}-{number}", str(count)]
                    output = subprocess.run([*command, *arguments], stdout=subprocess.PIPE, check=True, timeout=300)
                    results[language, broker].append(json.loads(output.stdout))
    print(subprocess.check_output([nats, "--version"], text=True))
    print("| client | Quorate, messages/s | NATS, messages/s | Quorate / NATS | Quorate, µs | NATS, µs |")
    print("|---|---|---|---|---|---|")
    for language, (_, count) in clients.items():
        for step in STEPS:
            rounds = [[result[step] for result in results[language, broker]] for broker in BROKERS]
            print(row(f"{language}, {step}", count, rounds))


if __name__ == "__main__":
    main()
