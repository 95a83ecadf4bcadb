"""Other Kafka clients, in an open cluster and in a closed one.

Each program takes a client's name, a server and a topic. It produces the values 0 to 99 with gzip, consumes them in the
group with the topic's name, prints them and commits. With KAFKA_PASSWORD and KAFKA_CA_FILE it uses TLS and SASL PLAIN.
For Java and franz-go, KAFKA_MECHANISM may name one of SCRAM instead.
"""

import os
import shutil
import sys

import pytest
from conftest import Cluster
from kafka_clients import PROGRAMS, Kafka, go_program, java, output, values

pytestmark = [pytest.mark.all_clients, pytest.mark.timeout(1800)]

LANGUAGES = {
    "kafka-python": "python",
    "aiokafka": "python",
    "franz-go": "go",
    "sarama": "go",
    "sarama-newest": "go",
    "kafka-go": "go",
    "kafkajs": "node",
    "classic": "java",
    "consumer": "java",
}


@pytest.fixture(scope="module")
def commands(tmp_path_factory):
    built = tmp_path_factory.mktemp("programs")
    output(["npm", "install"], cwd=shutil.copytree(PROGRAMS / "node", built / "node"))
    return {
        "python": [sys.executable, PROGRAMS / "python/smoke.py"],
        "go": [go_program("go", built)],
        "node": ["node", built / "node/smoke.mjs"],
        "java": java("Smoke"),
    }


@pytest.fixture(scope="module", params=["open", "closed"])
def access(request, tmp_path_factory):
    """Clients of a cluster, and the variables with which the programs connect to it."""
    home, settings, env = tmp_path_factory.mktemp("home"), {}, {}
    cluster = Cluster(home, *(["--secure"] if request.param == "closed" else []))
    request.addfinalizer(lambda: cluster.run("dev", "stop"))
    if request.param == "closed":
        (home / "ca.pem").write_text(cluster.run("access", "ca"))
        cluster.run("access", "key", "create", "smoke", "--role", "owner", "--on", "smoke-*", "--file", str(home / "key"))
        env = {"KAFKA_CA_FILE": str(home / "ca.pem"), "KAFKA_PASSWORD": (home / "key").read_text().strip()}
        settings = {"security.protocol": "SASL_SSL", "ssl.ca.location": env["KAFKA_CA_FILE"], "sasl.mechanism": "PLAIN"}
        settings |= {"sasl.username": "smoke", "sasl.password": env["KAFKA_PASSWORD"]}
    return Kafka(cluster.servers[:1], settings), {**os.environ, **env}


@pytest.mark.parametrize("client", LANGUAGES, ids=lambda it: f"java-{it}" if LANGUAGES[it] == "java" else it)
def test_a_client_produces_consumes_and_commits(commands, access, client):
    (kafka, env), topic = access, f"smoke-{client}"
    kafka.create(topic, 3)
    printed = output([*commands[LANGUAGES[client]], client, kafka.servers, topic], env=env)
    assert sorted(map(int, printed.split())) == sorted(map(int, values(kafka.read(topic)))) == list(range(100))
    assert sum(kafka.committed(topic, topic)) == 100


@pytest.fixture(scope="module")
def open_cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("home"))
    yield cluster
    cluster.run("dev", "stop")


@pytest.mark.parametrize("client", LANGUAGES, ids=lambda it: f"java-{it}" if LANGUAGES[it] == "java" else it)
def test_a_client_reads_a_compacted_topic_to_its_end(commands, open_cluster, client):
    kafka, topic = Kafka(open_cluster.servers[:1]), f"compacted-{client}"
    kafka.create(topic, 1, {"cleanup.policy": "compact"})
    # The log begins with a gap, has 98 survivors between replaced records, and ends with an aborted transaction.
    records = [{"key": "hot" if it % 7 < 6 else f"cold{it}", "value": f"old{it}"} for it in range(98 * 7)]
    kafka.produce(topic, [*records, {"key": "hot", "value": "last"}], {"compression.type": "gzip", "batch.num.messages": 50})
    producer = kafka.producer({"transactional.id": topic})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(topic, key="hot", value="aborted")
    producer.flush()
    producer.abort_transaction()
    open_cluster.run("topic", "compact", topic, "--wait")
    open_cluster.run("topic", "update", topic, "--compact=false")
    survivors = [f"old{it}" for it in range(6, 98 * 7, 7)] + ["last"]
    assert values(kafka.read(topic, "read_uncommitted")) == survivors
    # The hundredth record is one of the program's own.
    printed = output([*commands[LANGUAGES[client]], client, kafka.servers, topic]).split()
    assert printed[:99] == survivors and printed[99].isdigit()
