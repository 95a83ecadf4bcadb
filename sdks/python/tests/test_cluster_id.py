"""A client sends its cluster's id, and avoids the nodes of another cluster. The nodes are mocks."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Self

import grpc
import pytest
from waiting import fails, on_event_loop

from quorate import AsyncClient, v1
from quorate._waiting import Backoff
from quorate.v1 import _status_pb2

HEADER = "quorate-cluster-id"
OWN, OTHER = 0xF000_0000_0000_0010, 7


class Node(grpc.GenericRpcHandler):
    """Gives empty responses. It tells its id either in the `header` or in the `map`."""

    def __init__(self, tells: str = "header") -> None:
        self.cluster_id, self._tells = OWN, tells
        # The id that each executed call has carried.
        self.executed: list[str | None] = []
        self.refused = 0

    async def __aenter__(self) -> Self:
        self._server = grpc.aio.server(handlers=[self])
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        await self._server.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._server.stop(None)

    def service(self, details: grpc.HandlerCallDetails) -> Any:
        return grpc.unary_stream_rpc_method_handler(self._watch if "Watch" in details.method else self._answer)

    async def _watch(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        if self._tells == "map":
            cluster = v1.ClusterMap(cluster_id=f"{self.cluster_id:016x}")
            yield v1.WatchClusterResponse(cluster=cluster).SerializeToString()
        await asyncio.Event().wait()

    async def _answer(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        sent = dict(context.invocation_metadata()).get(HEADER)
        if self._tells == "header":
            await context.send_initial_metadata([(HEADER, str(self.cluster_id))])
        if sent not in (None, str(self.cluster_id)):
            self.refused += 1
            status, info = _status_pb2.Status(), _status_pb2.ErrorInfo(reason="CLUSTER_MISMATCH", domain="quorate")
            status.details.add(type_url="type.googleapis.com/google.rpc.ErrorInfo", value=info.SerializeToString())
            details = (("grpc-status-details-bin", status.SerializeToString()),)
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "another cluster", details)
        self.executed.append(sent)
        yield b""


async def open_stream(client: AsyncClient) -> None:
    async with client._cluster.stream(v1.ReadRequest(), v1.ReadResponse, Backoff(30)) as call:
        await call.read()


@pytest.mark.parametrize("tells", ["header", "map"])
@pytest.mark.parametrize("first", ["call", "stream"])
@on_event_loop
async def test_everything_after_the_first_call_carries_the_id(
    tells: str, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate._connections._DISCOVERY_SECONDS", 30 if tells == "map" else 0)
    async with Node(tells) as node, AsyncClient(node.address) as client:
        await (client.topics.get("books") if first == "call" else open_stream(client))
        await client.topics.get("books")
        await open_stream(client)
        assert node.executed[1:] == [str(OWN)] * 2


@on_event_loop
async def test_a_call_moves_to_a_node_of_its_cluster_or_fails() -> None:
    async with Node() as first, Node() as second, AsyncClient([first.address, second.address]) as client:
        await client.topics.get("books")
        first.executed.clear()
        first.cluster_id = OTHER
        while not first.refused:
            await client.request("price", timeout=30)
        assert first.executed == []
        second.cluster_id = OTHER
        with fails("CLUSTER_MISMATCH"):
            await client.topics.delete("books")


@on_event_loop
async def test_a_stream_without_a_timeout_waits_for_its_cluster() -> None:
    async with Node() as node, AsyncClient(node.address) as client:
        await client.topics.get("books")
        node.cluster_id = OTHER
        replier = client.replier("price", reconnect_timeout=float("inf"), shutdown_timeout=0)
        running = asyncio.create_task(replier.run(lambda _: ""))
        while len(node.executed) < 2:
            assert not running.done()
            node.cluster_id = OWN if node.refused >= 2 else OTHER
            await asyncio.sleep(0.01)
        replier.stop()
        await running
