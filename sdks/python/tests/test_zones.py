"""Readers in a zone. Node N is in the zone `zN`, and nodes 1 and 3 lead a partition each."""

import asyncio
import json
import re
import socket
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from proxy import RefusalError, proxies
from waiting import fails, on_event_loop, until

from quorate import AsyncClient, AsyncReader, Client, QuorateError, v1
from quorate.testing import DevCluster

# The balancer would undo two leaderships on one node.
LEADERS = [1, 3]


class Zones:
    def __init__(self, cluster: DevCluster) -> None:
        self.cluster = cluster
        self.nodes = [json.loads(line) for line in cluster.cli("dev", "status", "--output", "json").splitlines()]

    def sent(self, node: int) -> float:
        """Returns the bytes that a node has sent to readers."""
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{self.nodes[node - 1]['metrics']}/metrics") as page:
            return sum(map(float, re.findall(r"\nquorate_topic_bytes_out_total\S* (\S+)", page.read().decode())))

    async def read_until_served_by(self, nodes: list[int], aio: AsyncClient, reader: AsyncReader) -> None:
        """`nodes` has a node for each partition. Also checks that the reader gets each new message once."""
        served = 0
        while served < 4:
            before = [self.sent(node) for node in nodes]
            receipt = await aio.publish("log", "new", ordering_key=str(served))
            message = await anext(reader)
            assert (message.partition, message.offset) == (receipt.partition, receipt.offset)
            served = served + 1 if self.sent(nodes[message.partition]) > before[message.partition] else 0
            await asyncio.sleep(0.05)


def place_leader(client: Client, partition: int) -> bool:
    with suppress(QuorateError):
        request = v1.TransferLeaderRequest(topic="log", partition=partition, target_node_id=LEADERS[partition])
        return client.call(request, v1.TransferLeaderResponse).leader_node_id == LEADERS[partition]
    return False


@pytest.fixture(scope="module")
def zones() -> Iterator[Zones]:
    with DevCluster(3) as cluster:
        zones = Zones(cluster)
        for node in zones.nodes:
            config = Path(node["config"])
            config.write_text(config.read_text().replace("[node]\n", f'[node]\nzone = "z{node["node_id"]}"\n'))
        cluster.cli("dev", "kill", "all")
        cluster.cli("dev", "restart", "all")
        with cluster.client() as client:
            request = v1.GetClusterRequest()
            until(lambda: all(it.zone for it in client.call(request, v1.GetClusterResponse).cluster.nodes))
            client.topics.create("log", partitions=2)
            until(lambda: place_leader(client, 0) and place_leader(client, 1))
            for number in range(10):
                client.publish("log", number, ordering_key=str(number))
        yield zones


class Fault:
    """Changes what a client sees of node 2. The replica is "behind" at offset 0, "cut off" or "failing"."""

    def __init__(self, kind: str) -> None:
        self.kind = kind

    def change(self, index: int, method: str, request: bytes, response: bytes) -> bytes | None:
        if (index, method) != (1, "Read") or not self.kind:
            return response
        if v1.ReadRequest.FromString(request).consistency != v1.Consistency.CONSISTENCY_LOCAL:
            if self.kind == "cut off":
                raise RefusalError("NO_LEADER")
            return response
        if self.kind == "failing":
            raise RefusalError("CORRUPT_LOG")
        decoded = v1.ReadResponse.FromString(response)
        if not decoded.HasField("end"):
            return None
        if self.kind == "behind":
            decoded.end.end_offset = 0
        return decoded.SerializeToString()


def everything(client: Client, **options: Any) -> list[tuple[int, int]]:
    return sorted((it.partition, it.offset) for it in client.reader("log", stop_at_end=True, **options))


def test_only_the_zones_node_serves(zones: Zones) -> None:
    with zones.cluster.client() as client:
        expected = everything(client)

    def servers(zone: str) -> list[int]:
        before = {node: zones.sent(node) for node in (1, 2, 3)}
        with Client(zones.cluster.servers[:1]) as client:
            assert everything(client, zone=zone) == expected
        return [node for node in before if zones.sent(node) > before[node]]

    until(lambda: [servers(zone) for zone in ("z1", "z2", "z3", "")] == [[1], [2], [3], LEADERS])


def test_a_misspelt_zone_is_logged(zones: Zones, caplog: pytest.LogCaptureFixture) -> None:
    with zones.cluster.client() as client:
        assert everything(client, zone="Z2") == everything(client)
    assert caplog.text.count('no node is in zone "Z2"; the zones are {"z1", "z2", "z3"}') == 1


def test_a_node_that_the_client_cannot_reach_is_skipped(zones: Zones, caplog: pytest.LogCaptureFixture) -> None:
    # A socket that is bound, but doesn't listen, refuses connections.
    closed = socket.socket()
    closed.bind(("127.0.0.1", 0))

    def misdirect(_index: int, _method: str, _request: bytes, response: bytes) -> bytes:
        return response.replace(zones.cluster.servers[1].encode(), b"127.0.0.1:%d" % closed.getsockname()[1])

    with closed, proxies(zones.cluster.servers[::2], misdirect) as servers, Client(servers) as client:
        assert everything(client, zone="z2") == everything(client)
    assert 'no node in zone "z2" is available directly' in caplog.text


def test_wrong_requests_fail_as_without_a_zone(zones: Zones) -> None:
    with zones.cluster.client() as client:
        with fails("OFFSET_OUT_OF_RANGE"):
            everything(client, zone="z2", start=10**6)
        with fails("OFFSET_OUT_OF_RANGE"):
            everything(client, zone="z2", positions={1: 10**6})
        with fails("INVALID_FILTER"):
            everything(client, zone="z2", filter="(")
        with fails("PARTITION_NOT_FOUND"):
            everything(client, zone="z2", partitions=[2])


def test_a_stale_replica_does_not_shorten_a_read(zones: Zones) -> None:
    with proxies(zones.cluster.servers, Fault("behind").change) as servers, Client(servers) as client:
        assert everything(client, zone="z2") == everything(client)


@pytest.mark.parametrize("kind", ["behind", "cut off", "failing"])
@on_event_loop
async def test_a_reader_leaves_a_bad_replica_and_returns(zones: Zones, kind: str) -> None:
    fault = Fault(kind)
    with proxies(zones.cluster.servers, fault.change) as servers:
        async with AsyncClient(servers) as aio, aio.reader("log", start="latest", zone="z2") as reader:
            await zones.read_until_served_by(LEADERS, aio, reader)
            fault.kind = ""
            await zones.read_until_served_by([2, 2], aio, reader)


@on_event_loop
async def test_a_reader_leaves_a_killed_node_and_returns(zones: Zones) -> None:
    async with zones.cluster.async_client() as aio, aio.reader("log", start=datetime.now(UTC), zone="z2") as reader:
        await zones.read_until_served_by([2, 2], aio, reader)
        await asyncio.to_thread(zones.cluster.cli, "dev", "kill", "2")
        await zones.read_until_served_by(LEADERS, aio, reader)
        await asyncio.to_thread(zones.cluster.cli, "dev", "restart", "2")
        await zones.read_until_served_by([2, 2], aio, reader)
