"""Runs the test suites of franz-go and kafka-python. They are downloaded for each run."""

import contextlib
import json
import os
import subprocess
import sys
import tarfile
from importlib.metadata import version
from pathlib import Path
from xml.etree import ElementTree

import pytest
from conftest import Cluster
from kafka_clients import PROGRAMS, output

pytestmark = [pytest.mark.all_clients, pytest.mark.timeout(3600)]

# The tests that are expected to fail, each with its reason.
FRANZ_GO_FAILURES = {
    "TestConsumeRegex": "reads __consumer_offsets, which doesn't exist",
    "TestConsumeRegexShareSkipsInternal": "reads __consumer_offsets, which doesn't exist",
    "Test848RegexBrokerResolves": "reads __consumer_offsets, which doesn't exist",
}
KAFKA_PYTHON_FAILURES = {
    "test_alter_partition_reassignments": "AlterPartitionReassignments is refused",
    "test_alter_replica_log_dirs": "AlterReplicaLogDirs is refused",
    "test_create_describe_delete_acls": "needs an ACL authorizer",
    "test_create_partitions": "assigns replicas to broker 0, and node ids start at 1",
    "test_describe_configs_broker_resource_returns_configs": "expects Kafka 3's source of advertised.listeners, not Kafka 4's",
    "test_group": "needs a session timeout of 3 s, below the minimum of 6 s that is also Kafka's default",
    "test_kafka_version_infer": "expects the API versions of exactly Kafka 3.0",
}

# Stands in for a module that the source package lacks. The tests use it to start and stop brokers.
SERVICE = "class ExternalService:\n    def __init__(self, host, port): pass\nSpawnedService = None\n"


@contextlib.contextmanager
def isolated_cluster(home, *options):
    """Yields a cluster in its own network namespace, and the prefix of commands that run there.

    The suites connect to fixed ports on which they expect no server.
    """
    user = [] if os.geteuid() == 0 else ["--user"]
    unshare = ["unshare", "--net", *(["--map-root-user"] if user else []), "sh", "-c", "ip link set lo up && echo ready && cat"]
    with subprocess.Popen(unshare, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"ready\n", "no network namespace could be created"
        prefix = ["nsenter", f"--target={holder.pid}", "--net", "--preserve-credentials", *user]
        cluster = Cluster(home, *options, prefix=prefix)
        try:
            yield cluster, prefix
        finally:
            cluster.run("dev", "stop")


def check(outcomes, failures, passed):
    """Exactly the listed tests fail. The number of passed tests shows if further tests skip themselves."""
    print({outcome: sorted(name for name, it in outcomes.items() if it == outcome) for outcome in ["fail", "skip"]})
    assert {name for name, it in outcomes.items() if it == "fail"} == failures.keys()
    assert list(outcomes.values()).count("pass") == passed


def test_franz_go(tmp_path):
    package = "github.com/twmb/franz-go/pkg/kgo"
    output(["go", "test", "-c", "-vet=off", "-o", tmp_path / "kgo.test", package], cwd=PROGRAMS / "go")
    # One test reads the package's source files.
    sources = output(["go", "list", "-f", "{{.Dir}}", package], cwd=PROGRAMS / "go").strip()
    with isolated_cluster(tmp_path) as (cluster, prefix):
        env = {"KGO_SEEDS": ",".join(cluster.servers), "KGO_TEST_RECORDS": "5000", "KGO_TEST_MAX_TOPIC_PARTS": "7"}
        command = [*prefix, "go", "tool", "test2json", tmp_path / "kgo.test", "-test.v=test2json", "-test.timeout=30m"]
        env = {**os.environ, **env, "KGO_LOG_LEVEL": "none"}
        done = subprocess.run(command, cwd=sources, env=env, stdout=subprocess.PIPE, check=False)
    events = [json.loads(line) for line in done.stdout.splitlines()]
    print("".join(it.get("Output", "") for it in events))
    # A test that has begun and has no outcome has crashed or timed out. A failed subtest fails its parent.
    results = {"run": "fail", "fail": "fail", "pass": "pass", "skip": "skip"}
    outcomes = {it["Test"]: results[it["Action"]] for it in events if it["Action"] in results and "/" not in it.get("Test", "/")}
    check(outcomes, FRANZ_GO_FAILURES, passed=165)


def test_kafka_python(tmp_path):
    package = "kafka-python"
    download = ["download", "--no-deps", "--no-binary", package, f"{package}=={version(package)}"]
    output([sys.executable, "-m", "pip", *download], cwd=tmp_path)
    (tmp_path / "test/integration").mkdir(parents=True)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        for member in archive:
            name = member.name.partition("/")[2]
            if member.isfile() and os.path.dirname(name) in ["test", "test/integration"]:
                (tmp_path / name).write_bytes(archive.extractfile(member).read())
    (tmp_path / "test/__init__.py").touch()
    (tmp_path / "test/service.py").write_text(SERVICE)
    # The other files start brokers with settings of their own.
    files = [f"test/integration/test_{it}_integration.py" for it in ["admin", "consumer", "producer"]]
    # The tests assume one broker that creates topics with four partitions.
    with isolated_cluster(tmp_path, "--nodes", "1") as (cluster, prefix):
        config = Path(cluster.json("dev", "status")[0]["config"])
        config.write_text(config.read_text().replace("[kafka]\n", "[kafka]\ndefault_partitions = 4\n"))
        cluster.run("dev", "restart", "1")
        env = {**os.environ, "KAFKA_URI": f"kafka://{cluster.servers[0]}", "KAFKA_VERSION": "3.0.0", "KAFKA_ROOT": "."}
        command = [*prefix, sys.executable, "-m", "pytest", "-v", "--timeout=120", "--tb=short", "--junitxml=report.xml", *files]
        subprocess.run(command, cwd=tmp_path, env=env, check=False)
    outcomes = {}
    for case in ElementTree.parse(tmp_path / "report.xml").iter("testcase"):
        tags = {it.tag for it in case}
        outcomes[case.get("name")] = "fail" if tags & {"failure", "error"} else "skip" if "skipped" in tags else "pass"
    check(outcomes, KAFKA_PYTHON_FAILURES, passed=44)
