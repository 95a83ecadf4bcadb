"""SCRAM in a closed cluster, with confluent-kafka, franz-go and Java."""

import json
import os
import subprocess

import pytest
from confluent_kafka import KafkaError, KafkaException
from conftest import eventually
from kafka_clients import TIMEOUT, Kafka, go_program, java, output, values

OPTIONS = ["--secure"]

# SCRAM escapes commas and equals signs only in user names. SASLprep, which Kafka omits, would change the fraction.
PASSWORD = "tea, cake=½"

each_mechanism = pytest.mark.parametrize("mechanism", ["SCRAM-SHA-256", "SCRAM-SHA-512"])


def set_password(cluster, name, password, *options):
    """Gives a password to a key, which owns the names that begin with its own and a dash."""
    (cluster.home / "password").write_text(password + "\n", encoding="utf-8")
    cluster.run("access", "password", name, "--file", str(cluster.home / "password"), *options)
    cluster.run("access", "grant", f"key:{name}", "owner", "--on", f"{name}-*")


def log_in(cluster, mechanism, user, password, errors=None):
    """Returns clients, which append the errors of their connections to `errors`."""
    settings = {"security.protocol": "SASL_SSL", "ssl.ca.pem": cluster.run("access", "ca"), "sasl.mechanism": mechanism}
    settings |= {"sasl.username": user, "sasl.password": password}
    return Kafka(cluster.servers, settings if errors is None else {**settings, "error_cb": errors.append})


def refusal(client, errors):
    """Polls a client until its authentication fails, and returns the error's text."""

    def refusals():
        client.poll(0.1)
        return [it.str() for it in errors if it.code() == KafkaError._AUTHENTICATION]

    eventually(refusals, errors.copy)
    return refusals()[0]


def await_audit(cluster, **fields):
    def events():
        return [json.loads(it) for it in cluster.run("read", "_audit", "--exit", "-o", "raw").splitlines()]

    eventually(lambda: any(fields.items() <= it.items() for it in events()), events)
    assert not any(PASSWORD in str(it) for it in events())


@each_mechanism
def test_a_wrong_password_and_an_unknown_user_get_the_same_refusal(cluster, mechanism):
    set_password(cluster, "known", PASSWORD)
    for user, password in [("known", "wrong"), ("unknown", PASSWORD)]:
        errors = []
        assert "the user name or the password is wrong" in refusal(log_in(cluster, mechanism, user, password, errors).admin, errors)


@each_mechanism
def test_a_user_has_the_grants_of_its_key_until_that_is_revoked(cluster, mechanism):
    name, user, errors = mechanism.lower(), f"CN=Zoë,OU={mechanism}", []
    set_password(cluster, name, PASSWORD, "--user", user)
    kafka, topic = log_in(cluster, mechanism, user, PASSWORD, errors), f"{name}-orders"
    kafka.create(topic)
    with pytest.raises(KafkaException, match="TOPIC_AUTHORIZATION_FAILED"):
        kafka.create("foreign")
    with pytest.raises(KafkaException, match="GROUP_AUTHORIZATION_FAILED"):
        kafka.group("foreign")
    kafka.produce(topic, [{"value": "tea"}])
    consumer = kafka.consumer(f"{name}-billing")
    consumer.subscribe([topic])
    assert values([consumer.poll(TIMEOUT)]) == ["tea"]
    await_audit(cluster, action="access.password.set", name=name)
    await_audit(cluster, action="topics.create", name=topic, caller=f"key:{name}")

    cluster.run("access", "key", "revoke", name)
    refusal(consumer, errors)


def test_a_password_that_is_set_while_a_node_is_dead_works_at_that_node(cluster):
    cluster.run("dev", "kill", "1")
    try:
        set_password(cluster, "late", PASSWORD)
        kafka = log_in(cluster, "SCRAM-SHA-256", "late", PASSWORD)
        kafka.create("late-orders")
        kafka.produce("late-orders", [{"value": "tea"}])
    finally:
        cluster.run("dev", "restart", "1")
    cluster.run("cluster", "health", "--wait")
    restarted = Kafka(cluster.servers, {**kafka.settings, "bootstrap.servers": cluster.servers[0]})
    assert values(restarted.read("late-orders")) == ["tea"]


def test_a_new_password_ends_the_connections_of_the_old_one(cluster):
    errors = []
    set_password(cluster, "rotated", PASSWORD)
    kafka = log_in(cluster, "SCRAM-SHA-512", "rotated", PASSWORD, errors)
    kafka.create("rotated-orders")
    kafka.produce("rotated-orders", [{"value": "tea"}])
    consumer = kafka.consumer("rotated-billing")
    consumer.subscribe(["rotated-orders"])
    assert values([consumer.poll(TIMEOUT)]) == ["tea"]
    set_password(cluster, "rotated", "new")
    refusal(consumer, errors)
    assert values(log_in(cluster, "SCRAM-SHA-512", "rotated", "new").read("rotated-orders")) == ["tea"]


@pytest.fixture(scope="module")
def commands(tmp_path_factory):
    """The programs of test_kafka_smoke.py."""
    return {"franz-go": [go_program("go", tmp_path_factory.mktemp("go")), "franz-go"], "java": java("Smoke", "classic")}


@pytest.mark.all_clients
@each_mechanism
@pytest.mark.parametrize("client", ["franz-go", "java"])
def test_another_client_works_only_with_the_right_password(cluster, commands, client, mechanism):
    set_password(cluster, "smoke", PASSWORD)
    kafka, topic, ca = log_in(cluster, mechanism, "smoke", PASSWORD), f"smoke-{client}-{mechanism}", cluster.home / "ca.pem"
    kafka.create(topic, 3)
    ca.write_text(cluster.run("access", "ca"))
    command = [*commands[client], cluster.servers[0], topic]
    env = {**os.environ, "LC_ALL": "C.UTF-8", "KAFKA_CA_FILE": str(ca), "KAFKA_MECHANISM": mechanism}
    refused = subprocess.run(command, env={**env, "KAFKA_PASSWORD": "wrong"}, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert refused.returncode != 0 and "the user name or the password is wrong" in refused.stderr
    assert sorted(map(int, output(command, env={**env, "KAFKA_PASSWORD": PASSWORD}).split())) == list(range(100))
    assert sum(kafka.committed(topic, topic)) == 100
