"""What each SDK promises about publishing, reading and handling messages."""

import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from programs import LANGUAGES, Programs
from quorate import Client, DeadLetter
from quorate.testing import DevCluster

pytestmark = pytest.mark.parametrize("language", LANGUAGES)

KEYS = 12
IN_FLIGHT = 50


def total(client: Client, counter: str) -> int | None:
    """Sums a counter of the subscription `workers`. `None`: a partition's leader didn't answer."""
    partitions = client.subscriptions.get("workers").partition_status
    return None if any(it.unavailable for it in partitions) else sum(getattr(it, counter) for it in partitions)


def by_key(numbers: list[int]) -> list[list[int]]:
    return [[number for number in numbers if number % KEYS == key] for key in range(KEYS)]


def test_a_killed_leader_and_a_killed_worker_lose_nothing_store_nothing_twice_and_keep_keys_in_order(
    language: str, programs: Programs, quorate_client: Client, quorate_cluster: DevCluster
) -> None:
    quorate_client.topics.create("jobs", partitions=3)
    quorate_client.subscriptions.create("workers", "jobs", ordered=True, retry=0)
    publisher, reader = programs.start(language, "publish", "jobs"), programs.start(language, "read", "jobs")
    first_worker = programs.start(language, "work", "workers", 8)
    sent = 0

    def publish_until(is_enough: Callable[[], object]) -> None:
        def fill() -> object:
            nonlocal sent
            while sent - len(publisher.lines) < IN_FLIGHT:
                publisher.send(f"{sent % KEYS} {sent}")
                sent += 1
            return is_enough()

        publisher.until(fill)

    def publish_more() -> None:
        target = sent + 4 * IN_FLIGHT
        publish_until(lambda: sent >= target)

    def publish_during(*command: str) -> None:
        with ThreadPoolExecutor() as threads:
            running = threads.submit(quorate_cluster.cli, *command)
            publish_until(running.done)
            running.result()

    publish_until(lambda: len(first_worker.lines) > 100 and len(reader.lines) > 100)
    try:
        publish_during("dev", "kill", "leader", "--topic", "jobs")
        publish_more()
        handled = first_worker.kill()
        second_worker = programs.start(language, "work", "workers", 8)
        # A client that has never reached a node fails at once while all are down, so it must connect before that.
        publish_until(lambda: second_worker.lines)
        publish_more()
    finally:
        publish_during("dev", "restart", "all")
    publish_more()
    confirmed = dict(line.split() for line in publisher.finish())
    second_worker.until(lambda: total(quorate_client, "backlog_messages") == 0)
    handled += second_worker.stop()
    reader.wait_for_lines(sent)

    stored = [(message.text, message.message_id) for message in quorate_client.reader("jobs", stop_at_end=True)]
    assert len(confirmed) == sent
    assert sorted(stored) == sorted(confirmed.items())
    in_order = by_key(list(range(sent)))
    assert by_key([int(line) for line in reader.lines]) == in_order
    # A failure may repeat messages, but skips none.
    assert by_key(list(dict.fromkeys(int(line.split()[0]) for line in handled))) == in_order


def test_a_killed_worker_costs_its_prefetched_messages_no_attempt(
    language: str, programs: Programs, quorate_client: Client
) -> None:
    # With one replica there is no election, which would count as an attempt too.
    quorate_client.topics.create("jobs", replication_factor=1)
    quorate_client.subscriptions.create("workers", "jobs", retry=0)
    for data in ("hang", "a", "b"):
        quorate_client.publish("jobs", data)
    killed = programs.start(language, "work", "workers", 1)
    killed.until(lambda: killed.lines and total(quorate_client, "in_flight_messages") == 3)
    assert killed.kill() == ["hang 1"]

    successor = programs.start(language, "work", "workers", 8)
    assert sorted(successor.wait_for_lines(3)) == ["a 1", "b 1", "hang 2"]


def test_failed_and_rejected_messages_become_dead_letters(
    language: str, programs: Programs, quorate_client: Client
) -> None:
    for topic in ("jobs", "failed"):
        quorate_client.topics.create(topic, replication_factor=1)
    quorate_client.subscriptions.create("workers", "jobs", retry=0, dead_letter=DeadLetter("failed", max_attempts=3))
    for data in ("fail", "reject", "a"):
        quorate_client.publish("jobs", data)
    worker = programs.start(language, "work", "workers", 8)
    with quorate_client.reader("failed") as letters:
        errors = {it.text: it.attributes["quorate.last_error"].split()[-1] for it in itertools.islice(letters, 2)}

    assert errors == {"fail": "failed", "reject": "rejected"}
    assert sorted(worker.stop()) == ["a 1", "fail 1", "fail 2", "fail 3", "reject 1"]
    assert total(quorate_client, "acknowledged_total") == 1
