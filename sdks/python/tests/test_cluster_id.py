"""A client keeps the id of its cluster, and avoids the nodes of another."""

import select
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress

import pytest
from waiting import fails, texts, until

from quorate import Client, QuorateError
from quorate.testing import DevCluster


class Address:
    """An address that leads to one node or another, as when a cluster is replaced."""

    def __init__(self, listener: socket.socket) -> None:
        self.name = f"127.0.0.1:{listener.getsockname()[1]}"
        self.target = ""
        threading.Thread(target=self._accept, args=[listener], daemon=True).start()

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._relay, args=[listener.accept()[0], self.target], daemon=True).start()

    def _relay(self, client: socket.socket, target: str) -> None:
        host, _, port = target.rpartition(":")
        with client, suppress(OSError, ValueError), socket.create_connection((host, int(port))) as node:
            while self.target == target:
                for source in select.select([client, node], [], [], 0.05)[0]:
                    if self.target != target or not (data := source.recv(65_536)):
                        return
                    (node if source is client else client).sendall(data)


@pytest.fixture
def address() -> Iterator[Address]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield Address(listener)


def test_a_client_refuses_another_cluster_and_returns_to_its_own(
    client: Client, quorate_cluster: DevCluster, address: Address
) -> None:
    def reason() -> str:
        try:
            moved.topics.get("books")
        except QuorateError as error:
            return error.reason
        return ""

    client.topics.create("books")
    with DevCluster(advertise=[address.name]) as own, Client(address.name, timeout=3) as moved:
        address.target = own.listen_addresses[0]
        until(lambda: reason() == "TOPIC_NOT_FOUND")
        moved.topics.create("books")
        moved.publish("books", "Emma")

        address.target = quorate_cluster.servers[0]
        until(lambda: reason() == "CLUSTER_MISMATCH")
        with fails("CLUSTER_MISMATCH"):
            moved.topics.delete("books")
        # Topic ids start again in each cluster, so a batch could reach the wrong topic.
        with pytest.raises(QuorateError):
            moved.publish("books", "Lost")
        assert texts(client, "books") == []

        address.target = own.listen_addresses[0]
        until(lambda: not reason())
