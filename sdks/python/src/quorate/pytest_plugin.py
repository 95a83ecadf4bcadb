"""Fixtures that pytest finds once the package is installed."""

from collections.abc import Iterator
from contextlib import ExitStack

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

    All half messages, subscriptions and topics are deleted after the test. Before that, the nodes that the cluster's
    methods `kill`, `freeze`, `kill_leader` and `freeze_leader` have hit are restarted or resumed.
    """
    _point_environment_at(quorate_cluster, monkeypatch)

    # These steps run in reverse order, each even if another fails. Closing the client can need the healed nodes.
    with ExitStack() as afterwards:
        afterwards.callback(_delete_resources, quorate_cluster)
        client = afterwards.enter_context(quorate_cluster.client())
        afterwards.callback(quorate_cluster._undo_faults)
        yield client


@pytest.fixture
def quorate_clean_client(quorate_cluster: DevCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """Like `quorate_client`, but also deletes the schemas that the test has created, and heals every node.

    Schemas from fixtures with a wider scope stay.
    """
    _point_environment_at(quorate_cluster, monkeypatch)
    with _direct_client(quorate_cluster) as admin:
        earlier_schemas = _schema_names(admin)

    with ExitStack() as afterwards:
        afterwards.callback(_delete_schemas, quorate_cluster, earlier_schemas)
        afterwards.callback(_delete_resources, quorate_cluster)
        client = afterwards.enter_context(quorate_cluster.client())
        afterwards.callback(quorate_cluster.heal)
        yield client


def _point_environment_at(cluster: DevCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("KEY_FILE", "CA_FILE", "SERVER_NAME", "CERT_FILE", "CERT_KEY_FILE"):
        monkeypatch.delenv(f"QUORATE_{name}", raising=False)
    for name, value in cluster.env.items():
        monkeypatch.setenv(name, value)


def _direct_client(cluster: DevCluster) -> Client:
    """Returns a client that also works while the cluster's proxies are cut."""
    return Client(cluster.listen_addresses, key_file=cluster.key_file, tls=cluster.tls)


def _schema_names(client: Client) -> set[str]:
    return {schema.name for schema in client.schemas.list()}


def _delete_resources(cluster: DevCluster) -> None:
    with _direct_client(cluster) as client:
        _discard_half_messages(client)
        # Subscriptions go first, because a topic that gets their dead letters can't be deleted.
        for subscription in client.subscriptions.list():
            client.subscriptions.delete(subscription.name, force=True)
        for topic in client.topics.list():
            if topic.name != "_audit" and not topic.name.startswith("_quorate"):
                client.topics.delete(topic.name)


def _delete_schemas(cluster: DevCluster, earlier_schemas: set[str]) -> None:
    with _direct_client(cluster) as client:
        for name in _schema_names(client) - earlier_schemas:
            client.schemas.delete(name)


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
