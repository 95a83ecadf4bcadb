"""Tiered storage of three nodes against MinIO. QUORATE_TIER_LONG=1 gives 20 failovers and an outage of ten minutes."""

import json
import os
import re
import secrets
import signal
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from containers import eventually, require, run
from test_s3 import Cluster, Minio

FAILOVERS, OUTAGE_SECONDS = (20, 600) if os.environ.get("QUORATE_TIER_LONG") else (2, 0)
BUCKET = "history"


class Topic:
    """A topic of one partition whose messages move at once."""

    def __init__(self, cluster, minio, name):
        self.cluster, self.minio, self.name, self.messages = cluster, minio, name, []
        others = self.directories()
        cluster.run(f"quorate topic create {name}")
        self.publish(10)  # before the setting, so that one object has them all
        cluster.run(f"quorate topic update {name} --local-retention 0s")
        eventually(self.assert_moved)
        (self.directory,) = self.directories() - others

    def directories(self):
        return {match[0] for name in listing(self.minio) if (match := re.match(r"eu/tier/[^/]+/\d+/", name))}

    def objects(self):
        return listing(self.minio, self.directory)

    def status(self):
        (partition,) = json.loads(output(self.cluster, f"topic get {self.name} -o json"))["partition_status"]
        assert "tier" in partition.get("cleanup", {}), partition
        return partition | partition["cleanup"]["tier"]

    def publish(self, count):
        messages = [secrets.token_hex(500) for _ in range(count)]
        output(self.cluster, f"pub {self.name}", stdin="\n".join(messages))
        self.messages += messages

    def assert_moved(self):
        assert self.status()["local_start_offset"] == len(self.messages)

    def assert_readable(self, start=0, options=""):
        lines = output(self.cluster, f"read {self.name} --exit --from {start} -o json {options}").splitlines()
        assert [(it["offset"], it["data"]) for it in map(json.loads, lines)] == list(enumerate(self.messages))[start:]

    def assert_unavailable(self):
        read = attempt(self.cluster, f"read {self.name} --exit --timeout 1s")
        if read.stdout or read.returncode == 0:
            pytest.fail(f"a read went past unavailable messages: {read}")  # `eventually` doesn't retry this
        assert "TIER_UNAVAILABLE" in read.stderr

    def assert_no_orphan(self):
        status = self.status()
        assert len(self.objects()) == status["objects"] + 1, "the objects and one manifest"
        assert "damage" not in status


def attempt(cluster, arguments, stdin=""):
    return subprocess.run(
        ["quorate", *arguments.split()], env=cluster.env, input=stdin, capture_output=True, text=True, check=False
    )


def output(cluster, arguments, stdin=""):
    done = attempt(cluster, arguments, stdin)
    assert done.returncode == 0, done.stderr
    return done.stdout


def nodes(cluster):
    return {node["node_id"]: node for node in map(json.loads, output(cluster, "dev status -o json").splitlines())}


def listing(minio, prefix=""):
    """The sizes of the bucket's objects, by name."""
    page = minio.curl(path=BUCKET)
    assert "<IsTruncated>false" in page
    return {
        name: int(size) for name, size in re.findall(r"<Key>(.*?)</Key>.*?<Size>(\d+)", page) if name.startswith(prefix)
    }


@pytest.fixture(scope="module")
def minio(tmp_path_factory):
    require("minio")
    server = Minio(tmp_path_factory.mktemp("minio"))
    yield server
    server.stop()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, minio):
    directory = tmp_path_factory.mktemp("tier")
    run("dpkg-deb", "--extract", os.environ["QUORATE_DEB"], directory / "package")
    minio.curl("-X", "PUT", path=BUCKET)
    cluster = Cluster(directory / "home", directory / "package/usr/bin", minio, 3)
    try:
        for config in (Path(node["config"]) for node in nodes(cluster).values()):
            config.write_text(
                re.sub(
                    r"\[tier]\nstore = .*", f'[tier]\nstore = "s3://{BUCKET}/eu"\ngrace_ms = 2000', config.read_text()
                )
            )
        cluster.run("quorate dev restart all")
        yield cluster
    finally:
        cluster.run("quorate dev stop")


def test_moved_messages_are_readable_until_their_topic_is_deleted(cluster, minio):
    topic = Topic(cluster, minio, "deleted")
    topic.publish(1_000)
    kept = Topic(cluster, minio, "kept")
    eventually(topic.assert_moved)
    assert topic.status()["local_bytes"] == 0
    topic.assert_readable()
    topic.assert_readable(start=567, options="--from-follower")
    cluster.run("quorate subscription create all --topic deleted --from earliest")
    assert sorted(output(cluster, f"sub all --count {len(topic.messages)} -o raw").split()) == sorted(topic.messages)

    def assert_deleted():
        root, group, _ = topic.directory.rsplit("/", 2)
        assert not topic.objects() and f"{root}/groups/{group}" not in listing(minio)

    cluster.run("quorate topic delete deleted --yes")
    eventually(assert_deleted)
    kept.assert_readable()


def test_an_outage_fails_no_publish_and_a_reader_outlasts_it(cluster, minio):
    topic = Topic(cluster, minio, "outage")
    moved = list(topic.messages)
    command = f"quorate read outage --from 0 --count {len(moved)} -o raw --timeout 1h".split()
    with ExitStack() as cleanup:
        minio.stop()
        try:
            end = time.monotonic() + OUTAGE_SECONDS
            reader = cleanup.enter_context(
                subprocess.Popen(command, env=cluster.env, stdout=subprocess.PIPE, text=True)
            )
            cleanup.callback(reader.kill)
            while True:
                topic.publish(5)
                topic.assert_readable(start=len(topic.messages) - 5)
                eventually(topic.assert_unavailable)
                if time.monotonic() >= end:
                    break
            assert topic.status()["local_start_offset"] == len(moved)
            assert reader.poll() is None
        finally:
            minio.start()
        assert reader.communicate()[0].split() == moved
    eventually(topic.assert_moved)
    topic.assert_readable()


def test_a_missing_or_changed_object_is_reported_until_it_is_put_back(cluster, minio, tmp_path):
    topic, original, changed = Topic(cluster, minio, "damaged"), tmp_path / "original", tmp_path / "changed"
    sizes = topic.objects()
    name = max(sizes, key=sizes.get)  # a manifest is smaller
    path = f"{BUCKET}/{name}"
    minio.curl("--output", original, path=path)
    content = bytearray(original.read_bytes())
    content[len(content) // 2] ^= 1
    changed.write_bytes(content)

    def assert_reported(fault):
        findings = attempt(cluster, "diagnose -o json").stdout
        assert "tier_damaged" in findings and f"{name.removeprefix('eu/')} {fault}; it holds offsets 0 to" in findings

    minio.curl("-X", "DELETE", path=path)
    eventually(lambda: assert_reported("is missing"))
    eventually(topic.assert_unavailable)
    minio.curl("--upload-file", changed, path=path)
    eventually(lambda: assert_reported("has changed"))
    eventually(topic.assert_unavailable)
    minio.curl("--upload-file", original, path=path)
    eventually(topic.assert_no_orphan)
    topic.assert_readable()


def test_failovers_during_uploads_lose_no_message_and_leave_no_orphan(cluster, minio):
    topic = Topic(cluster, minio, "failovers")

    def assert_replaced(leader):
        assert topic.status()["leader_node_id"] != leader

    for _ in range(FAILOVERS):
        leader = eventually(topic.status)["leader_node_id"]
        pid, before = nodes(cluster)[leader]["pid"], topic.objects()
        topic.publish(500)
        # Polling without a pause lets the kill often fall between an upload and its commit.
        while topic.objects().keys() <= before.keys():
            pass
        os.kill(pid, signal.SIGKILL)
        eventually(lambda leader=leader: assert_replaced(leader))
        cluster.run(f"quorate dev restart {leader}")
    eventually(topic.assert_moved)
    eventually(topic.assert_no_orphan)
    # A cache could hide the deletion of an object that is in use.
    cluster.run("quorate dev restart all")
    topic.assert_readable()
