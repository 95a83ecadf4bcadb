"""Blobs and other reserved attributes in Kafka's headers."""

import hashlib

import pytest
from conftest import eventually
from kafka_clients import Kafka

OPTIONS = ["--nodes", "1"]

BLOB_ID = "quorate.blob.id"


@pytest.fixture(scope="module")
def kafka(cluster):
    """Clients of a node that deletes unused blobs after four seconds."""
    [config] = cluster.home.glob("*/node-1/config.toml")
    config.write_text(config.read_text().replace("[blobs]", "[blobs]\ngrace_ms = 4000"))
    cluster.run("dev", "restart", "all")
    return Kafka(cluster.servers)


def publish_blob(cluster, kafka, topic, content):
    """Returns the record that a Kafka consumer gets."""
    (cluster.home / "blob").write_text(content)
    cluster.run("pub", topic, "--blob", str(cluster.home / "blob"), "caption")
    return kafka.read(topic)[-1]


def message_ids(cluster, topic):
    return [it["message_id"] for it in cluster.json("read", topic, "--exit")]


def download(cluster, message_id):
    cluster.run("blob", "get", message_id, "--to", str(cluster.home / message_id))
    return (cluster.home / message_id).read_text()


def test_a_record_with_a_blobs_headers_keeps_the_blob(cluster, kafka):
    kafka.create("original")
    kafka.create("copy")
    record = publish_blob(cluster, kafka, "original", "copied")
    headers = dict(record.headers())
    assert (record.value(), headers["quorate.blob.size"]) == (b"caption", b"6")
    assert headers["quorate.blob.sha256"].decode() == hashlib.sha256(b"copied").hexdigest()
    kafka.produce("copy", [{"headers": record.headers()}], {"compression.type": "gzip"})

    # The deletion of a second blob shows that the grace period has passed.
    token = dict(publish_blob(cluster, kafka, "original", "unused").headers())[BLOB_ID].decode().split("-")[-1]
    [store] = cluster.home.glob("*/blobs")
    [part] = store.rglob(f"{token}/part-*")
    cluster.run("topic", "delete", "original")
    eventually(lambda: not part.exists())
    assert [download(cluster, it) for it in message_ids(cluster, "copy")] == ["copied"]


def test_changed_headers_neither_reach_nor_damage_a_blob(cluster, kafka):
    kafka.create("changed")
    headers = dict(publish_blob(cluster, kafka, "changed", "content").headers())
    changes = [
        ({BLOB_ID: headers[BLOB_ID][:-32] + b"0" * 32}, "BLOB_NOT_FOUND"),
        ({BLOB_ID: b"\xff"}, "BLOB_NOT_FOUND"),
        ({"quorate.blob.size": "3"}, "BLOB_DAMAGED"),
        ({"quorate.blob.sha256": "0" * 64}, "BLOB_DAMAGED"),
    ]
    kafka.produce("changed", [{"headers": headers | change} for change, _ in changes])
    original, *changed = message_ids(cluster, "changed")
    for message_id, (_, reason) in zip(changed, changes, strict=True):
        with pytest.raises(AssertionError, match=reason):
            download(cluster, message_id)
    assert download(cluster, original) == "content"


def test_headers_cannot_set_a_source_topic_or_the_form_of_a_record(cluster, kafka):
    kafka.create("reserved")
    headers = [("quorate.source_topic", b"other"), ("quorate.null", b"true"), ("quorate.key_form", b"empty")]
    kafka.produce("reserved", [{"value": "", "headers": headers}])
    [message] = cluster.json("read", "reserved", "--exit")
    assert message["attributes"] == {"quorate.claimed_source_topic": "other", "quorate.headers_omitted": "2"}
    assert [it.headers() for it in kafka.read("reserved")] == [headers]
