"""Runs the examples of one page of the manual, in a fresh directory and, if possible, in a network of its own."""

import argparse
import ctypes
import functools
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from manual_pages import Page, PageError, Step, parse
from manual_shell import Shell

REPOSITORY = Path(__file__).resolve().parents[3]
OWN_NETWORK = REPOSITORY / "sdks/own-network.sh"
# The exit status for a page that needs a missing program.
SKIPPED = 77
# The time for each step. It is generous, because the nodes may be unoptimised and the machine busy.
TIMEOUT_SECONDS = 120
# More clusters at once would wait for the disk.
PAGES_AT_ONCE_MAX = 4
# The usual ports of nodes lie in the range from which Linux chooses the ports of outgoing connections.
NODE_PORTS = "50000-50999"
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# Python imports `sitecustomize` at its start. This one buffers the output by line, as on a terminal. Unbuffered,
# `print` would write its text and the newline separately, and the lines of two threads could mix.
SITECUSTOMIZE = "import sys\nsys.stdout.reconfigure(line_buffering=True, write_through=False)\n"
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36


@functools.cache
def has_own_network() -> bool:
    return subprocess.run([OWN_NETWORK, "true"], capture_output=True, check=False).returncode == 0


def pages_at_once() -> int:
    """Pages use the default ports, so without network namespaces they take turns."""
    return min(len(os.sched_getaffinity(0)), PAGES_AT_ONCE_MAX) if has_own_network() else 1


def run_page(
    directory: Path, page: Path, env: dict[str, str], timeout: float = TIMEOUT_SECONDS
) -> subprocess.CompletedProcess[str]:
    """Starts this runner from a test, for a page below `directory`.

    `env` must be a copy of the environment, because pytest changes the original between tests. A thread that starts a
    process with the inherited environment in that moment fails with "Bad address".
    """
    command = [sys.executable, __file__, str(page), f"--timeout={timeout}"]
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, check=False)


def environment(root: Path) -> dict[str, str]:
    """Hides the user's own clusters and contexts from the page, but keeps the caches of compilers."""
    home = Path.home()
    caches = {"XDG_CACHE_HOME": ".cache", "GOPATH": "go", "CARGO_HOME": ".cargo", "RUSTUP_HOME": ".rustup"}
    env = {name: value for name, value in os.environ.items() if not name.startswith(("QUORATE_", "XDG_", "PYTEST_"))}
    env |= {name: os.environ.get(name, str(home / default)) for name, default in caches.items()}
    python_path = [os.path.abspath(it) for it in env.get("PYTHONPATH", "").split(os.pathsep) if it]

    return env | {
        "HOME": str(root / "home"),
        "TMPDIR": str(root / "tmp"),
        "PATH": os.pathsep.join([str(root / "bin"), str(Path(sys.executable).parent), env["PATH"]]),
        "PYTHONPATH": os.pathsep.join([str(root / "site"), *python_path]),
        "REPOSITORY": str(REPOSITORY),
    }


def cluster_step(nodes: int) -> Step:
    servers = """python -c 'import json, sys; print(",".join(json.load(sys.stdin)["servers"]))'"""
    start = f"quorate dev --detach --nodes {nodes} --output json"
    return Step(1, code=f"QUORATE_SERVER=$({start} | {servers}); export QUORATE_SERVER")


def run_steps(page: Page, root: Path, options: argparse.Namespace) -> None:
    for name in ("bin", "home", "site", "tmp", "steps", "work"):
        (root / name).mkdir()
    (root / "site/sitecustomize.py").write_text(SITECUSTOMIZE)
    (root / "bin/quorate").symlink_to(options.binary)
    shell = Shell(root / "work", root / "steps", environment(root), options.timeout)

    try:
        if page.nodes:
            shell.run(cluster_step(page.nodes))
        for step in page.steps:
            shell.run(step)
    except PageError as error:
        sys.exit(f"{options.page}:{error}")


def supervise(page: Page, root: Path, options: argparse.Namespace) -> int:
    """Runs the steps in a child process, and then ends every process that they have started.

    As a subreaper, this process becomes the parent of each orphan, so even a detached node can't outlive the page.
    """
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGTERM))
    for number in STOP_SIGNALS:
        signal.signal(number, lambda *_: sys.exit(f"{options.page}: interrupted"))

    worker = multiprocessing.get_context("fork").Process(target=run_steps, args=(page, root, options))
    try:
        worker.start()
        while True:
            # Orphans are reaped at once, because a page may wait until a killed node is gone.
            pid, status = os.wait()
            if pid == worker.pid:
                return 1 if status else 0
    finally:
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        kill_descendants()


def kill_descendants() -> None:
    """Kills the children of this process. Their children then become its own, and are killed in the next round."""
    while pids := children():
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        for pid in pids:
            os.waitpid(pid, 0)


def children() -> list[int]:
    pids = []
    for process in Path("/proc").iterdir():
        with suppress(OSError):
            if process.name.isdigit() and f"\nPPid:\t{os.getpid()}\n".encode() in (process / "status").read_bytes():
                pids.append(int(process.name))
    return pids


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("page", type=Path, help="a Markdown file with the line <!-- test: page -->")
    parser.add_argument("--binary", default=os.environ.get("QUORATE_BIN", "quorate"), help="default: QUORATE_BIN")
    parser.add_argument("--timeout", type=float, default=TIMEOUT_SECONDS, help="seconds for each block")
    parser.add_argument("--keep", action="store_true", help="keep the files, the logs and each block's output")
    parser.add_argument("--in-own-network", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()

    if not options.page.is_file():
        parser.error(f"{options.page} isn't a file")
    if not (binary := shutil.which(options.binary)):
        parser.error(f"{options.binary} isn't a program; pass --binary, or set QUORATE_BIN")
    options.binary = os.path.abspath(binary)
    return options


def main() -> int:
    options = parse_options()
    if options.in_own_network:
        with suppress(OSError):  # A container may mount these settings read-only.
            Path("/proc/sys/net/ipv4/ip_local_reserved_ports").write_text(NODE_PORTS)
    elif has_own_network():
        os.execv(OWN_NETWORK, [str(OWN_NETWORK), sys.executable, *sys.argv, "--in-own-network"])

    try:
        page = parse(options.page.read_text())
    except PageError as error:
        sys.exit(f"{options.page}:{error}")
    if page.nodes is None:
        sys.exit(f"{options.page}:1: nothing runs, because the page lacks `<!-- test: page -->`")
    if missing := [program for program in page.needs if not shutil.which(program)]:
        print(f"{options.page} needs {', '.join(missing)}", file=sys.stderr)
        return 1 if "QUORATE_REQUIRE_TOOLS" in os.environ else SKIPPED

    root = Path(tempfile.mkdtemp(prefix="quorate-page-"))
    # A page may run a server as another user, because some servers refuse to run as root.
    root.chmod(0o755)
    try:
        return supervise(page, root, options)
    finally:
        if options.keep:
            print(f"The files are in {root}", file=sys.stderr)
        else:
            shutil.rmtree(root)


if __name__ == "__main__":
    sys.exit(main())
