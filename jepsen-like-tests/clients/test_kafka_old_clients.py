"""The oldest clients that the guide names, with their default request versions: Sarama 1.38 and Java 2.1."""

import pytest
from kafka_clients import TIMEOUT, Kafka, go_program, jars, java, output

pytestmark = [pytest.mark.all_clients, pytest.mark.timeout(1800)]

OPTIONS = ["--nodes", "1"]


@pytest.fixture(scope="module")
def kafka(cluster):
    return Kafka(cluster.servers)


@pytest.fixture(scope="module")
def sarama(tmp_path_factory):
    return go_program("go/old-sarama", tmp_path_factory.mktemp("sarama"))


@pytest.fixture(scope="module")
def old_java(tmp_path_factory):
    return jars("old-java", tmp_path_factory.mktemp("java"))


def test_sarama_continues_from_the_offset_that_its_group_has_committed(kafka, sarama):
    kafka.create("sarama")
    for value, offset in [("tea", 2), ("cake", 4)]:
        kafka.produce("sarama", [{"value": value}])
        assert output([sarama, "consume", kafka.servers, "sarama"]).split() == [value, "last"]
        assert kafka.committed("sarama", "sarama") == [offset]


def test_sarama_creates_lists_and_deletes_a_topic_after_a_pause(kafka, sarama):
    listed = set(output([sarama, "administer", kafka.servers, "listed"]).split())
    # ListTopics leaves out the settings that have their default.
    assert {"partitions=2", "retention.ms=7200000"} <= listed and "cleanup.policy=delete" not in listed
    assert "listed" not in kafka.admin.list_topics(timeout=TIMEOUT).topics


def test_java_produces_and_commits_in_a_group(kafka, old_java):
    kafka.create("java", 3)
    printed = output(java("Smoke", "classic", kafka.servers, "java", home=old_java))
    assert sorted(map(int, printed.split())) == list(range(100))
    assert sum(kafka.committed("java", "java")) == 100


def test_java_without_a_group_reads_and_commits_under_the_empty_id(kafka, old_java):
    kafka.create("assigned")
    for value in ["tea", "cake"]:
        kafka.produce("assigned", [{"value": value}])
        assert output(java("Assign", kafka.servers, "assigned", home=old_java)).split() == [value]
    assert kafka.committed("kafka-no-group", "assigned") == [2]
