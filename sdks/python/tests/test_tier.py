"""Topics with local retention."""

from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from waiting import attempts, fails, publish, texts, until

from quorate import Client, Compaction, LocalRetention, v1
from quorate._connections import read
from quorate._errors import error_for


def test_local_retention_is_set_changed_and_removed(client: Client) -> None:
    limits = client.topics.create("jobs", local_retention=LocalRetention(age=60)).local_retention
    assert (limits.age.seconds, limits.HasField("bytes")) == (60, False)
    assert client.topics.update("jobs", labels={"a": "b"}).local_retention == limits
    limits = client.topics.update("jobs", local_retention=LocalRetention(bytes=1 << 30)).local_retention
    assert limits == client.topics.get("jobs").local_retention == v1.LocalRetention(bytes=1 << 30)
    assert not client.topics.update("jobs", local_retention=None).HasField("local_retention")


def test_wrong_local_retention_is_refused(client: Client) -> None:
    with pytest.raises(TypeError, match="local_retention is 60"):
        client.topics.create("jobs", local_retention=60)  # type: ignore[arg-type]
    with fails("INVALID_ARGUMENT"):
        client.topics.create("jobs", local_retention=LocalRetention())
    with fails("INVALID_ARGUMENT"):
        client.topics.create("jobs", local_retention=LocalRetention(60), keyed=True)
    with fails("INVALID_ARGUMENT"):
        client.topics.create("jobs", local_retention=LocalRetention(60), compaction=Compaction())


def test_messages_stay_readable_in_the_tier(client: Client) -> None:
    client.topics.create("jobs", local_retention=LocalRetention(age=0))
    publish(client, 3)
    until(lambda: client.topics.get("jobs").partition_status[0].cleanup.tier.local_start_offset == 3)
    assert texts(client, "jobs") == ["0", "1", "2"]
    client.subscriptions.create("workers", "jobs", start="earliest")
    assert attempts(client, 3).keys() == {0, 1, 2}


def test_readers_and_subscribers_outlast_an_outage(client: Client, jobs: None, monkeypatch: pytest.MonkeyPatch) -> None:
    failures: Iterator[bool] = iter([])

    async def read_or_fail(call: Any) -> Any:
        if next(failures, False):
            raise error_for("TIER_UNAVAILABLE", "the store fails", grpc.StatusCode.UNAVAILABLE.value[0])
        return await read(call)

    for number in range(3):
        client.publish("jobs", number)
    monkeypatch.setattr("quorate._reader.read", read_or_fail)
    monkeypatch.setattr("quorate._consumer.read", read_or_fail)
    failures = iter([False, True, True])
    assert (texts(client, "jobs"), list(failures)) == (["0", "1", "2"], [])
    failures = iter([True, True])
    assert (set(attempts(client, 3)), list(failures)) == ({0, 1, 2}, [])
