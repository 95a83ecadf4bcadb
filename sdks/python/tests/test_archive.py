"""The calls behind backups and mirrors, with the fields that their commands set only in rare situations."""

import os
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest
from waiting import fails, texts, until

from quorate import Client, Compaction, QuorateError, v1
from quorate.testing import DevCluster

# Above the id of every Raft group that the tests of this file create.
GROUPS_MAX = 32


@pytest.fixture(scope="module")
def cluster() -> Iterator[DevCluster]:
    """A node with so few Raft groups that `newest_group` can search them."""
    with DevCluster() as cluster:
        yield cluster


@pytest.fixture
def admin(cluster: DevCluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


def export(admin: Client, group_id: int) -> v1.ExportPartitionResponse:
    return admin.call(v1.ExportPartitionRequest(group_id=group_id), v1.ExportPartitionResponse)


def newest_group(admin: Client) -> int:
    """The Raft group of the newest partition. The API has these ids only in the encoded cluster map."""
    with fails("TOPIC_NOT_FOUND"):
        export(admin, GROUPS_MAX)
    for group_id in reversed(range(GROUPS_MAX)):
        try:
            export(admin, group_id)
        except QuorateError as error:
            assert error.reason == "TOPIC_NOT_FOUND", error
        else:
            return group_id
    raise AssertionError("the cluster has no partition")


def mirror(source: DevCluster, target: DevCluster, topic: str) -> None:
    """Mirrors a topic until the target has its messages. The copy stays open to imports."""
    command = [os.environ["QUORATE_BIN"], "mirror", "run", "--topic", topic, "--from", source.servers[0]]
    with source.client() as original, target.client() as copy, subprocess.Popen(command, env=target.env) as process:
        try:
            until(lambda: topic in [it.name for it in copy.topics.list()])
            until(lambda: texts(copy, topic) == texts(original, topic))
        finally:
            process.kill()


@pytest.fixture(scope="module")
def prices(quorate_cluster: DevCluster, cluster: DevCluster) -> int:
    """The Raft group of the mirrored topic `prices`. Its source was compacted, so its log consists of blocks."""
    with quorate_cluster.client() as source, cluster.client() as admin:
        source.topics.create("prices", compaction=Compaction())
        for text in "abc":
            source.publish("prices", text, ordering_key=text)
        source.topics.compact("prices")
        until(lambda: source.topics.get("prices").partition_status[0].cleanup.compacted_offset == 3)
        mirror(quorate_cluster, cluster, "prices")
        source.topics.delete("prices")
        return newest_group(admin)


def own_blocks(admin: Client, group_id: int) -> v1.ReplacementStep.Blocks:
    """The blocks that replace the log of `prices` by the same messages."""
    request = v1.ExportPartitionRequest(group_id=group_id, from_offset=0, seen_compacted_offset=3)
    return v1.ReplacementStep.Blocks(
        blocks=[it.block for it in admin.call(request, v1.ExportPartitionResponse).batches]
    )


def replace(admin: Client, group_id: int, step: v1.ReplacementStep) -> bool:
    """Returns whether the partition has accepted the step."""
    request = v1.ImportPartitionRequest(group_id=group_id, replacement=step)
    return not admin.call(request, v1.ImportPartitionResponse).refused


def begin_replacement(admin: Client, group_id: int) -> int:
    """Returns the generation of the replacement."""
    assert replace(admin, group_id, v1.ReplacementStep(begin=True))
    return export(admin, group_id).replacement.generation


def test_an_export_that_holds_nothing_lets_a_queue_free_its_jobs(admin: Client) -> None:
    def partition() -> v1.PartitionStatus:
        return admin.topics.get("jobs").partition_status[0]

    admin.topics.create("jobs", queue=True, acknowledged_retention=0)
    admin.subscriptions.create("workers", "jobs")
    admin.publish("jobs", "resize")
    group_id = newest_group(admin)
    # An export of positions holds the job for ten minutes.
    request = v1.ExportPartitionRequest(group_id=group_id, copy_id=7, positions=True, reads_schedule_details=True)
    admin.call(request, v1.ExportPartitionResponse)
    with admin.subscriber("workers") as deliveries:
        next(deliveries).ack()
    until(lambda: partition().cleanup.blocked_by == "export")

    admin.call(v1.ExportPartitionRequest(group_id=group_id, copy_id=7, holds_nothing=True), v1.ExportPartitionResponse)
    until(lambda: partition().log_start_offset == 1)


def test_an_export_continues_with_the_release_time_of_the_previous_batch(admin: Client) -> None:
    def batches(from_offset: int, released_ms: int) -> list[v1.ExportedBatch]:
        request = v1.ExportPartitionRequest(group_id=group_id, from_offset=from_offset, released_ms=released_ms)
        return list(admin.call(request, v1.ExportPartitionResponse).batches)

    admin.topics.create("reminders")
    admin.subscriptions.create("senders", "reminders")
    group_id = newest_group(admin)
    # A batch gets a release time if its delivery time is before that of a message which was delivered already.
    due = datetime.now(UTC) + timedelta(milliseconds=100)
    admin.publish("reminders", "delivered", delay=due)
    with admin.subscriber("senders") as deliveries:
        next(deliveries).ack()
    admin.publish("reminders", "overdue", delay=due - timedelta(seconds=1))
    admin.publish("reminders", "later", delay=3_600)

    _, overdue, later = batches(0, 0)
    assert overdue.released_ms > 0
    assert batches(2, overdue.released_ms) == [later]
    assert batches(1, overdue.released_ms - 1) == [overdue, later]
    with fails("INVALID_ARGUMENT") as raised:
        batches(2, overdue.released_ms + 7_200_000)
    assert raised.value.metadata["field"] == "released_ms"


def test_a_copy_stores_the_marks_of_its_source(admin: Client, prices: int) -> None:
    marks = v1.SourceMarks(compacted_offset=5, freeing_rounds=3)
    admin.call(v1.ImportPartitionRequest(group_id=prices, source=marks), v1.ImportPartitionResponse)
    admin.call(v1.ImportPartitionRequest(group_id=prices), v1.ImportPartitionResponse)
    assert export(admin, prices).source == marks


def test_an_aborted_replacement_keeps_the_log_and_takes_no_more_blocks(admin: Client, prices: int) -> None:
    blocks = own_blocks(admin, prices)
    generation = begin_replacement(admin, prices)
    assert not replace(admin, prices, v1.ReplacementStep(generation=generation + 1, abort=True))
    assert replace(admin, prices, v1.ReplacementStep(generation=generation, abort=True))
    assert not export(admin, prices).HasField("replacement")
    assert not replace(admin, prices, v1.ReplacementStep(generation=generation, blocks=blocks))
    assert texts(admin, "prices") == ["a", "b", "c"]


def test_a_finished_replacement_has_the_marks_and_the_tombstone_floor_of_its_source(admin: Client, prices: int) -> None:
    blocks = own_blocks(admin, prices)
    generation = begin_replacement(admin, prices)
    assert replace(admin, prices, v1.ReplacementStep(generation=generation, blocks=blocks))
    marks = v1.SourceMarks(compacted_offset=2, freeing_rounds=4)
    finish = v1.ReplacementStep.Finish(source=marks, tombstone_floor=1)
    assert replace(admin, prices, v1.ReplacementStep(generation=generation, finish=finish))

    replaced = export(admin, prices)
    assert (replaced.source, replaced.compacted_offset, replaced.tombstone_floor) == (marks, 2, 1)
    # A copy of this copy that began before that compaction may lack a tombstone.
    with fails("COMPACTED_PAST"):
        admin.call(v1.ExportPartitionRequest(group_id=prices, from_offset=0), v1.ExportPartitionResponse)


def test_imported_offsets_are_exported_after_a_given_group_topic_and_partition(
    client: Client, quorate_cluster: DevCluster, cluster: DevCluster, admin: Client
) -> None:
    offsets = []
    for topic in ("mails", "orders"):
        client.topics.create(topic, partitions=2)
        mirror(quorate_cluster, cluster, topic)
        topic_id = admin.topics.get(topic).topic_id
        offsets += [v1.ExportedOffset(topic_id=topic_id, partition=it, metadata=f"{topic}/{it}") for it in range(2)]
    offsets.sort(key=lambda it: (it.topic_id, it.partition))
    admin.call(v1.ImportGroupOffsetsRequest(group="billing", offsets=offsets), v1.ImportGroupOffsetsResponse)
    coordinators = admin.call(v1.ExportGroupOffsetsRequest(), v1.ExportGroupOffsetsResponse).coordinators

    def exported_after(group: str, offset: v1.ExportedOffset) -> list[v1.ExportedOffset]:
        request = v1.ExportGroupOffsetsRequest(
            after_group=group, after_topic_id=offset.topic_id, after_partition=offset.partition
        )
        found: list[v1.ExportedOffset] = []
        for request.coordinator in range(coordinators):
            page = admin.call(request, v1.ExportGroupOffsetsResponse)
            found += [it for group in page.groups for it in group.offsets]
        return found

    assert exported_after("auditing", offsets[-1]) == offsets
    assert exported_after("catalog", offsets[0]) == []
    for index, offset in enumerate(offsets):
        assert exported_after("billing", offset) == offsets[index + 1 :]
