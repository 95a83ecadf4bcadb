"""Topics with local retention."""

import os
from collections.abc import Iterator

import pytest
from proxy import RefusalError, proxies
from waiting import attempts, fails, publish, texts, until

from quorate import Client, Compaction, LocalRetention, v1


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


def test_readers_and_subscribers_outlast_an_outage(client: Client, jobs: None) -> None:
    failures: Iterator[bool] = iter([])

    def fail(_node: int, method: str, _request: bytes, response: bytes) -> bytes:
        if method in ("Read", "Subscribe") and next(failures, False):
            raise RefusalError("TIER_UNAVAILABLE")
        return response

    for number in range(3):
        client.publish("jobs", number)
    with proxies([os.environ["QUORATE_SERVER"]], fail) as servers, Client(servers) as proxied:
        failures = iter([False, True, True])
        assert (texts(proxied, "jobs"), list(failures)) == (["0", "1", "2"], [])
        failures = iter([True, True])
        assert (set(attempts(proxied, 3)), list(failures)) == ({0, 1, 2}, [])
