"""Fixtures that pytest finds once the package is installed."""

from collections.abc import Iterator

import pytest

from . import Client, QuorateError, v1
from .testing import DevCluster


@pytest.fixture(scope="session")
def quorate_cluster() -> Iterator[DevCluster]:
    """A throwaway Quorate node that all tests share. Override this fixture for more nodes or for TLS."""
    with DevCluster() as cluster:
        yield cluster


@pytest.fixture
def quorate_client(quorate_cluster: DevCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A blocking client of `quorate_cluster`. During the test, `Client()` and `AsyncClient()` connect there too.

    All half messages, subscriptions and topics are deleted after the test.
    """
    for name in ("KEY_FILE", "CA_FILE", "SERVER_NAME", "CERT_FILE", "CERT_KEY_FILE"):
        monkeypatch.delenv(f"QUORATE_{name}", raising=False)
    for name, value in quorate_cluster.env.items():
        monkeypatch.setenv(name, value)
    try:
        with quorate_cluster.client() as client:
            yield client
    finally:
        with quorate_cluster.client() as client:
            _discard_half_messages(client)
            # Subscriptions go first, because a topic that gets their dead letters can't be deleted.
            for subscription in client.subscriptions.list():
                client.subscriptions.delete(subscription.name)
            for topic in client.topics.list():
                if topic.name != "_audit" and not topic.name.startswith("_quorate"):
                    client.topics.delete(topic.name)


def _discard_half_messages(client: Client) -> None:
    """An undecided half message keeps its check topic from being deleted."""
    while True:
        pending = client.call(v1.ListTransactionsRequest(), v1.ListTransactionsResponse)
        handles = [it.handle for it in pending.transactions if it.handle]
        for handle in handles:
            try:
                client.decide(handle, publish=False)
            except QuorateError as error:
                if error.reason not in ("TRANSACTION_DECIDED", "TRANSACTION_NOT_FOUND", "TOPIC_NOT_FOUND"):
                    raise
        if not handles or not pending.omitted:
            return
