"""A closed cluster: confluent-kafka with TLS, and with an API key as its SASL credential."""

import time

import pytest
from confluent_kafka import KafkaError, KafkaException
from conftest import eventually
from kafka_clients import TIMEOUT, Kafka, values

OPTIONS = ["--secure", "--nodes", "1"]


def tls(cluster):
    return {"security.protocol": "SSL", "ssl.ca.pem": cluster.run("access", "ca")}


def sasl(cluster, password, mechanism="PLAIN"):
    plain = {"sasl.username": "any", "sasl.password": password}
    bearer = {"oauth_cb": lambda _: (password, time.time() + 3600)}
    credential = plain if mechanism == "PLAIN" else bearer
    return {**tls(cluster), "security.protocol": "SASL_SSL", "sasl.mechanism": mechanism, **credential}


def key(cluster, name):
    """Creates a key that owns the names that begin with its own and a dash."""
    cluster.run("access", "key", "create", name, "--role", "owner", "--on", f"{name}-*", "--file", str(cluster.home / name))
    return (cluster.home / name).read_text().strip()


@pytest.mark.parametrize("mechanism", ["PLAIN", "OAUTHBEARER"])
def test_a_key_grants_its_names_until_it_is_revoked(cluster, mechanism):
    name, errors = mechanism.lower(), []
    kafka, topic = Kafka(cluster.servers, sasl(cluster, key(cluster, name), mechanism)), f"{name}-orders"
    kafka.create(topic)
    with pytest.raises(KafkaException, match="TOPIC_AUTHORIZATION_FAILED"):
        kafka.create("foreign")
    with pytest.raises(KafkaException, match="GROUP_AUTHORIZATION_FAILED"):
        kafka.group("foreign")
    with pytest.raises(KafkaException, match="TRANSACTIONAL_ID_AUTHORIZATION_FAILED"):
        kafka.producer({"transactional.id": "foreign"}).init_transactions(TIMEOUT)
    kafka.produce(topic, [{"value": "tea"}])
    consumer = kafka.consumer(f"{name}-billing", {"error_cb": lambda error: errors.append(error.code())})
    consumer.subscribe([topic])
    assert values([consumer.poll(TIMEOUT)]) == ["tea"]

    cluster.run("access", "key", "revoke", name)
    eventually(lambda: consumer.poll(0.1) is None and KafkaError._AUTHENTICATION in errors, lambda: errors)


def test_a_client_without_a_valid_key_gets_no_metadata(cluster):
    for settings, code in [(tls(cluster), KafkaError._ALL_BROKERS_DOWN), (sasl(cluster, "wrong"), KafkaError._AUTHENTICATION)]:
        errors = []
        admin = Kafka(cluster.servers, {**settings, "error_cb": lambda error, errors=errors: errors.append(error.code())}).admin
        with pytest.raises(KafkaException):
            admin.list_topics(timeout=1)
        eventually(lambda admin=admin, code=code, errors=errors: admin.poll(0.1) >= 0 and code in errors, errors.copy)
