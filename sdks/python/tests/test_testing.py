"""The tools for users' own tests: faults of a cluster, the fixture's clean-up, and made-up deliveries."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from waiting import TIMEOUT, on_event_loop

from quorate import Client, Settled
from quorate.testing import AsyncFakeDelivery, DevCluster, FakeDelivery


def states(cluster: DevCluster) -> dict[int, str]:
    nodes = map(json.loads, cluster.cli("dev", "status", "--output", "json").splitlines())
    return {node["node_id"]: node["state"] for node in nodes}


def test_each_fault_hits_a_running_leader_and_heal_undoes_them() -> None:
    with DevCluster(3, secure=True) as cluster:
        cluster.cli("topic", "create", "jobs")
        with pytest.raises(ValueError, match="partition is 1; topic 'jobs' has 0 to 0"):
            cluster.kill_leader("jobs", partition=1)
        with pytest.raises(RuntimeError, match="TOPIC_NOT_FOUND"):
            cluster.kill_leader("nothing")

        frozen = cluster.freeze_leader("jobs")
        killed = cluster.kill_leader("jobs")
        assert (states(cluster)[frozen], states(cluster)[killed]) == ("paused", "stopped")

        cluster.heal()
        assert set(states(cluster).values()) == {"running"}

        before = cluster._nodes()
        restarted = cluster.restart_leader("jobs")
        assert [node["node_id"] for node in cluster._nodes() if node not in before] == [restarted]


LEAKING_TESTS = """
import pytest

@pytest.fixture(scope="module", autouse=True)
def shared_schema(quorate_cluster):
    with quorate_cluster.client() as client:
        client.schemas.put("shared", "json", {"type": "object"})

@pytest.mark.parametrize("fault", ["kill", "pause", "restart"])
def test_starts_clean(quorate_clean_client, quorate_cluster, fault):
    assert [schema.name for schema in quorate_clean_client.schemas.list()] == ["shared"]
    quorate_clean_client.schemas.put("own", "json", {"type": "object"})
    quorate_clean_client.topics.create("jobs")
    quorate_clean_client.schemas.set_for_topic("jobs", "own")
    quorate_cluster.cli("dev", fault, "1")
"""

DEPENDENT_TESTS = """
import pytest
from quorate.testing import DevCluster

@pytest.fixture(scope="session")
def quorate_cluster():
    with DevCluster(3) as cluster:
        yield cluster

def test_leaves_a_schema_and_a_dead_node(quorate_client, quorate_cluster):
    quorate_client.schemas.put("kept", "json", {"type": "object"})
    quorate_cluster.cli("dev", "kill", "3")
    quorate_cluster.kill(2)

def test_finds_both(quorate_client, quorate_cluster):
    assert [schema.name for schema in quorate_client.schemas.list()] == ["kept"]
    assert [node["state"] for node in quorate_cluster._nodes()] == ["running", "running", "stopped"]
"""


def run_pytest(directory: Path, tests: str) -> None:
    (directory / "test_of_a_user.py").write_text(tests)
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=directory, timeout=TIMEOUT, check=True)


def test_the_clean_client_heals_the_nodes_and_deletes_only_the_tests_own_schemas(tmp_path: Path) -> None:
    run_pytest(tmp_path, LEAKING_TESTS)


def test_the_plain_client_keeps_schemas_and_undoes_only_the_faults_of_the_clusters_methods(tmp_path: Path) -> None:
    run_pytest(tmp_path, DEPENDENT_TESTS)


def test_a_fake_delivery_has_the_message_and_records_how_it_was_first_settled() -> None:
    job = FakeDelivery({"order": 1}, attempt=3, last_error="timeout", ordering_key="ann", attributes={"a": "b"})
    assert (job.json(), job.ordering_key, job.attributes) == ({"order": 1}, "ann", {"a": "b"})
    assert (job.attempt, job.last_error, job.lease_lost, job.outcome) == (3, "timeout", False, None)

    assert [job.dead_letter("no customer"), job.ack()] == [Settled.DONE] * 2
    assert (job.outcome, job.error) == ("dead_letter", "no customer")


@pytest.mark.parametrize("method", ["ack", "nack", "dead_letter", "release"])
@on_event_loop
async def test_a_fake_delivery_can_have_lost_its_lease(method: str) -> None:
    job = AsyncFakeDelivery("resize", lease_lost=True)
    assert await getattr(job, method)() == Settled.LEASE_LOST
    assert (job.lease_lost, job.outcome) == (True, method)


def test_a_transaction_refuses_a_fake_delivery(client: Client) -> None:
    with pytest.raises(ValueError, match="can't acknowledge a fake delivery"):
        client.transaction().ack(FakeDelivery("resize"))
