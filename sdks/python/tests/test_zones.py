"""Readers in a zone. Node N is in the zone `zN`, and nodes 1 and 3 lead a partition each."""

import asyncio
import json
import re
import urllib.request
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from waiting import fails, on_event_loop, until

from quorate import AsyncClient, AsyncReader, Client, QuorateError, _zone, v1
from quorate._cluster import Cluster
from quorate._errors import error_for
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


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_zone, "_LAG_SECONDS_MAX", 0.5)


class Fault:
    """Changes what a client sees of node 2. The replica is "behind" at offset 0, "cut off" or "failing"."""

    def __init__(self, zones: Zones, aio: AsyncClient, kind: str) -> None:
        self.kind, self._address, self._open = kind, zones.cluster.servers[1], aio._cluster.stream
        aio._cluster.stream = self._stream

    @asynccontextmanager
    async def _stream(
        self, request: Any, response_type: Any, backoff: Any, prefer: Any = None, *, is_repeatable: bool = True
    ) -> AsyncIterator[Any]:
        async with self._open(request, response_type, backoff, prefer, is_repeatable=is_repeatable) as call:
            if isinstance(request, v1.ReadRequest) and prefer == self._address:
                read = call.read
                call.read = lambda: self._read(request, read)
            yield call

    async def _read(self, request: v1.ReadRequest, read: Any) -> Any:
        response = await read()
        if self.kind == "cut off" and not request.consistency:
            raise error_for("NO_LEADER", "cut off")
        if not self.kind or not request.consistency:
            return response
        if self.kind == "failing":
            raise error_for("CORRUPT_LOG", "damaged")
        while not response.HasField("end"):
            response = await read()
        if self.kind == "behind":
            response.end.end_offset = 0
        return response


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
    assert caplog.text.count("no node is in zone 'Z2'; the zones are ['z1', 'z2', 'z3']") == 1


@pytest.mark.parametrize("obstacle", ["draining", "shared address", "no address"])
def test_an_unavailable_node_is_skipped(
    zones: Zones, obstacle: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    merge = Cluster._merge

    def change(cluster: Cluster, new: v1.ClusterMap) -> None:
        if obstacle == "draining":
            new.nodes[1].draining = True
        else:
            new.nodes[1].address = new.nodes[2].address if obstacle == "shared address" else ""
        merge(cluster, new)

    monkeypatch.setattr(Cluster, "_merge", change)
    with zones.cluster.client() as client:
        assert everything(client, zone="z2") == everything(client)
    assert "no node in zone 'z2' is available directly" in caplog.text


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


@on_event_loop
async def test_a_stale_replica_does_not_shorten_a_read(zones: Zones) -> None:
    async with zones.cluster.async_client() as aio:
        expected = [it.offset async for it in aio.reader("log", stop_at_end=True)]
        Fault(zones, aio, "behind")
        assert sorted([it.offset async for it in aio.reader("log", stop_at_end=True, zone="z2")]) == sorted(expected)


@pytest.mark.parametrize("kind", ["behind", "cut off", "failing"])
@on_event_loop
async def test_a_reader_leaves_a_bad_replica_and_returns(zones: Zones, kind: str) -> None:
    async with zones.cluster.async_client() as aio:
        fault = Fault(zones, aio, kind)
        async with aio.reader("log", start="latest", zone="z2") as reader:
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
