"""Today's SDKs work at the nodes of a release. sdks/scenarios/README.md describes the programs and their roles."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from cluster import LATER_RELEASES, TIMEOUT, Cluster

from languages import Go
from releases import ROOT, program_in

# The timeout ends a wait for a worker's output. It doesn't apply to the fixtures, which may have to build a release.
pytestmark = [pytest.mark.parametrize("release", LATER_RELEASES), pytest.mark.timeout(TIMEOUT, func_only=True)]


@pytest.fixture(scope="session", params=["rust", "python", "go"])
def program(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The command that starts the scenarios' program of one SDK."""
    if request.param == "python":
        return ["env", f"PYTHONPATH={ROOT / 'sdks/python/src'}", sys.executable, f"{ROOT}/sdks/scenarios/program.py"]
    if request.param == "go":
        built = tmp_path_factory.mktemp("go") / "scenario"
        Go(ROOT).build_scenario_program(built)
        return [str(built)]
    harness = Path(program_in("QUORATE_BIN")).with_name("harness")
    assert harness.exists(), (
        "The program `harness` must lie beside QUORATE_BIN. `cargo xtask test old-nodes` builds it."
    )
    return [str(harness), "scenario"]


@contextmanager
def worker(cluster: Cluster, *command: str) -> Iterator[Iterator[str]]:
    """Gives the lines that a worker prints. At the end, the worker must shut down without an error."""
    with subprocess.Popen(command, env=cluster.env, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            yield (line.rstrip("\n") for line in process.stdout)
            process.terminate()
            assert process.wait(TIMEOUT) == 0
        finally:
            process.kill()


def call(cluster: Cluster, program: list[str], line: str) -> str:
    [answer] = cluster.lines_of(*program, "call", "30", stdin=f"{line}\n")
    return answer


def test_an_sdk_publishes_jobs_and_works_on_them_in_order(cluster: Cluster, program: list[str]) -> None:
    cluster.start_one_node()
    cluster.released("topic", "create", "jobs", "--queue")
    cluster.released("topic", "create", "failed")
    retries = ["--retry=immediate", "--max-attempts=2", "--dead-letter-topic=failed"]
    cluster.released("subscription", "create", "workers", "--topic=jobs", "--ordered", *retries)

    receipts = cluster.lines_of(*program, "publish", "jobs", stdin="ann first\nann fail\nann last\n")
    assert sorted(line.split()[0] for line in receipts) == ["fail", "first", "last"]
    with worker(cluster, *program, "work", "workers", "4") as lines:
        assert [next(lines) for _ in range(4)] == ["first 1", "fail 1", "fail 2", "last 1"]
    [dead_letter] = cluster.released("read", "failed", "--from=earliest", "--count=1")
    assert dead_letter["data"] == "fail"


def test_an_sdk_commits_appends_reads_and_fetches(cluster: Cluster, program: list[str]) -> None:
    cluster.start_one_node()
    cluster.released("topic", "create", "events", "--keyed")
    cluster.released("subscription", "create", "audit", "--topic=events")

    assert call(cluster, program, "commit events first") == "ok"
    assert call(cluster, program, "fetch audit 1") == "ok 1"
    assert call(cluster, program, "append events second") == "ok"
    assert call(cluster, program, "resume events 0") == "ok 2"
    assert call(cluster, program, "get missing") == "error TOPIC_NOT_FOUND"


def test_an_sdk_serves_a_request_and_a_task_on_a_bus(cluster: Cluster, program: list[str]) -> None:
    cluster.start_one_node()
    with worker(cluster, *program, "serve", "shop") as lines:
        assert next(lines) == "ready"
        assert call(cluster, program, "request shop hello") == "ok hello"
        status, message_id = call(cluster, program, "submit shop mail").split()
        assert status == "ok"
        assert next(lines) == f"mail 1 {message_id}"
