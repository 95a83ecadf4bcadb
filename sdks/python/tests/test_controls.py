"""Pauses, breakers, push, redrives, and the other controls of topics, subscriptions and streams."""

import threading
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from queue import Queue
from typing import ClassVar

from waiting import TIMEOUT, fails, status, until

from quorate import CircuitBreaker, Client, DeadLetter, Push, ReceivedMessage, Redriven, v1


def test_a_paused_subscription_lists_its_consumer_and_delivers_once_resumed(client: Client, jobs: None) -> None:
    assert client.subscriptions.pause("workers").paused
    client.publish("jobs", "a")
    with client.subscriber("workers") as deliveries:
        until(lambda: status(client, "workers", "consumer_count") == 1)
        [partition] = client.subscriptions.get("workers").partition_status
        assert (partition.consumers[0].address, partition.in_flight_messages) == ("127.0.0.1", 0)
        assert not client.subscriptions.resume("workers").paused
        assert next(deliveries).text == "a"
    assert client.subscriptions.create("later", "jobs", paused=True).paused


def test_rejected_messages_are_redriven_by_filter_by_id_or_all(client: Client, jobs: None) -> None:
    client.topics.create("failed")
    client.subscriptions.update("workers", dead_letter=DeadLetter("failed"))
    ids = [client.publish("jobs", name).message_id for name in "abc"]
    with client.subscriber("workers") as deliveries, client.reader("failed") as reader:
        for _ in ids:
            delivery = next(deliveries)
            delivery.dead_letter(f"bad {delivery.text}")
        letters = {letter.text: letter.message_id for letter in (next(reader) for _ in ids)}
        until(lambda: status(client, "workers", "backlog_messages") == 0)

        selections = [{"filter": 'attributes["quorate.last_error"] == "bad a"'}, {"message_id": letters["b"]}, {}]
        for id, selection in zip(ids, selections, strict=True):
            assert client.subscriptions.redrive("workers", **selection) == Redriven(1, 0)
            delivery = next(deliveries)
            assert (delivery.message_id, delivery.attempt) == (id, 1)
            delivery.ack()
    with fails("INVALID_FILTER"):
        client.subscriptions.redrive("workers", filter="(")


def test_a_breaker_opens_and_is_removed(client: Client, jobs: None) -> None:
    assert client.subscriptions.update("workers", circuit_breaker=CircuitBreaker()).HasField("circuit_breaker")
    client.subscriptions.update("workers", retry=60, circuit_breaker=CircuitBreaker(window=2, probe_interval=600))
    for name in "ab":
        client.publish("jobs", name)
    with client.subscriber("workers") as deliveries:
        for _ in range(2):
            next(deliveries).nack("the database is down")
    until(lambda: status(client, "workers", "breaker_state") == v1.BreakerState.BREAKER_STATE_OPEN)
    assert not client.subscriptions.update("workers", circuit_breaker=None).HasField("circuit_breaker")


def test_a_breaker_opens_only_at_its_share_of_failures(client: Client, jobs: None) -> None:
    breaker = CircuitBreaker(failure_percent=75, window=4, min_failures=2, probe_interval=600)
    client.subscriptions.update("workers", retry=600, circuit_breaker=breaker)
    with client.subscriber("workers") as deliveries:

        def handle(*, succeeds: bool) -> None:
            client.publish("jobs", "a")
            delivery = next(deliveries)
            if succeeds:
                delivery.ack()
            else:
                delivery.nack("the database is down")

        # The default of 50 % would open the breaker.
        for succeeds in (True, True, False, False):
            handle(succeeds=succeeds)
        until(lambda: status(client, "workers", "delayed_messages") == 2)
        assert status(client, "workers", "breaker_state") == v1.BreakerState.BREAKER_STATE_CLOSED
        handle(succeeds=False)
    until(lambda: status(client, "workers", "breaker_state") == v1.BreakerState.BREAKER_STATE_OPEN)


def test_a_push_subscription_posts_signed_messages(client: Client, jobs: None) -> None:
    posted: Queue[tuple[bytes, bool]] = Queue()

    class Endpoint(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            posted.put((self.rfile.read(int(self.headers["content-length"])), "webhook-signature" in self.headers))
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Endpoint) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        push = Push(f"http://127.0.0.1:{server.server_port}/", "raw", secret="sixteen or more bytes")
        assert client.subscriptions.update("workers", push=push).push.secret_fingerprint
        client.publish("jobs", "a")
        assert posted.get(timeout=TIMEOUT) == (b"a", True)


def test_the_deduplication_window_is_set_and_reset(client: Client) -> None:
    assert client.topics.create("books", deduplication_window=3600).deduplication_window.seconds == 3600
    assert client.topics.update("books", deduplication_window=None).deduplication_window.seconds in (0, 600)


@dataclass
class Account:
    SCHEMA: ClassVar[str] = "account/1"
    cents: int = 0

    def apply(self, event: ReceivedMessage) -> None:
        self.cents += event.json()


class Revised(Account):
    SCHEMA = "account/2"


def test_an_aggregate_starts_at_a_snapshot_of_its_schema_until_its_stream_is_deleted(client: Client) -> None:
    client.topics.create("accounts", keyed=True)
    accounts = client.streams("accounts")
    assert (accounts.load("a", Account), accounts.delete("b")) == ((Account(), "none"), 0)
    first = accounts.append("a", 1, 2, expected="none")
    # The wrong sum shows that the snapshot is used.
    accounts.snapshot("a", first, Account(100))
    version = accounts.append("a", 4, expected=first)
    assert (accounts.load("a", Account), accounts.load("a", Revised)[0].cents) == ((Account(104), version), 7)

    with fails("VERSION_MISMATCH"):
        accounts.delete("a", expected=first)
    accounts.snapshot("a", version, Account(104))
    assert accounts.delete("a", expected=version) == 3
    assert accounts.load("a", Account) == (Account(), version)
