"""Settings that a node doesn't know. The node is real, behind a proxy whose reflection lacks some fields."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from waiting import fails, on_event_loop

from quorate import AsyncClient, Client, Exponential, Retention, v1
from quorate.testing import DevCluster
from quorate.v1._reflection_pb2 import ReflectionRequest, ReflectionResponse

UNKNOWN = {"queue", "partitioner", "messages", "max_deliveries_per_second", "weight", "maximum", "schemas", "unhandled"}
UNKNOWN |= {"descriptor_set", "message_name", "compatibility", "states", "start_time", "newest_first"}
UNKNOWN_RPCS = ("Watch", "Schedule", "GetMessageStatus", "CancelMessage")
ROUTE = v1.Route(to=[v1.RouteDestination(topic="a"), v1.RouteDestination(topic="b", weight=2)])
QUOTA = v1.SetQuotaRequest(quota=v1.Quota(schemas=1))


class OlderNode(grpc.GenericRpcHandler):
    """Forwards unary calls. Its reflection first fails with each of `failures`."""

    def __init__(self, upstream: grpc.aio.Channel, failures: list[grpc.StatusCode]) -> None:
        self._upstream, self._failures = upstream, failures
        self.methods: list[str] = []

    def service(self, details: grpc.HandlerCallDetails) -> Any:
        async def forward(request: bytes, context: Any) -> bytes:
            self.methods.append(details.method.rpartition("/")[2])
            try:
                rpc: Any = self._upstream.unary_unary(details.method)
                response: bytes = await rpc(request)
            except grpc.aio.AioRpcError as error:
                await context.abort(error.code(), error.details(), tuple(error.trailing_metadata() or ()))
            return response

        if details.method == "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":
            return grpc.stream_stream_rpc_method_handler(self._reflect, ReflectionRequest.FromString)
        is_unknown = any(name in details.method for name in UNKNOWN_RPCS)
        return None if is_unknown else grpc.unary_unary_rpc_method_handler(forward)

    async def _reflect(self, requests: AsyncIterator[ReflectionRequest], context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            if self._failures:
                await context.abort(self._failures.pop(), "refused by the test")
            pool: Any = descriptor_pool.Default()
            file = FileDescriptorProto.FromString(
                pool.FindFileContainingSymbol(request.file_containing_symbol).serialized_pb
            )
            for message in [it for outer in file.message_type for it in (outer, *outer.nested_type)]:
                for field in [it for it in message.field if it.name in UNKNOWN]:
                    message.field.remove(field)
            files = ReflectionResponse.Files(file_descriptor_proto=[file.SerializeToString()])
            yield ReflectionResponse(file_descriptor_response=files).SerializeToString()


@asynccontextmanager
async def older(cluster: DevCluster, *failures: grpc.StatusCode) -> AsyncIterator[tuple[AsyncClient, list[str]]]:
    """Yields a client, and the names of the calls that have reached the node."""
    async with grpc.aio.insecure_channel(cluster.servers[0], [("grpc.enable_http_proxy", 0)]) as upstream:
        node = OlderNode(upstream, list(failures))
        server = grpc.aio.server(handlers=[node])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        try:
            async with AsyncClient(address) as client:
                yield client, node.methods
        finally:
            await server.stop(None)


@pytest.mark.parametrize(
    ("field", "call"),
    [
        ("queue", lambda it: it.topics.create("jobs", queue=True, if_missing=True)),
        ("partitioner", lambda it: it.topics.create("jobs", partitioner="murmur2")),
        ("messages", lambda it: it.topics.update("jobs", retention=Retention(messages=5))),
        ("queue", lambda it: it.topics.update("jobs", queue=False)),
        ("unhandled", lambda it: it.topics.create("jobs", unhandled="drop")),
        ("unhandled", lambda it: it.topics.update("jobs", unhandled="keep")),
        ("max_deliveries_per_second", lambda it: it.subscriptions.create("w", "jobs", max_deliveries_per_second=5)),
        ("max_deliveries_per_second", lambda it: it.subscriptions.update("w", max_deliveries_per_second=None)),
        ("maximum", lambda it: it.subscriptions.update("w", retry=Exponential(1, 2))),
        ("weight", lambda it: it.subscriptions.create("w", "jobs", route=ROUTE)),
        ("schemas", lambda it: it.call(QUOTA, v1.SetQuotaResponse)),
        ("descriptor_set", lambda it: it.schemas.put("order", "protobuf", "", descriptor_set=b"set")),
        ("descriptor_set", lambda it: it.schemas.put("order", "protobuf", "", message_type=v1.Schema)),
        ("message_name", lambda it: it.schemas.put("order", "protobuf", "", message_name="Order")),
        ("compatibility", lambda it: it.schemas.put("order", "json", "{}", compatibility="backward")),
        ("compatibility", lambda it: it.schemas.check("order", "json", "{}", compatibility="forward")),
        ("states", lambda it: it.messages.list_by_state("workers", "dead")),
        ("newest_first", lambda it: it.messages.list_by_state("workers", newest_first=True)),
        ("start_time", lambda it: it.schedules.put("bills", "jobs", interval=60, start=datetime.now(UTC))),
    ],
)
@on_event_loop
async def test_a_setting_that_the_node_would_ignore_fails_unsent(
    quorate_cluster: DevCluster, field: str, call: Callable[[AsyncClient], Awaitable[object]]
) -> None:
    async with older(quorate_cluster) as (aio, methods):
        with fails("NOT_YET_SUPPORTED") as raised:
            await call(aio)
    assert raised.value.metadata == {"field": field}
    assert set(methods) <= {"GetTopic"}


@pytest.mark.parametrize(
    "call",
    [
        lambda it: it.schedules.put("nightly", "jobs", cron="@daily"),
        lambda it: it.schedules.get("nightly"),
        lambda it: it.schedules.list(),
        lambda it: it.schedules.pause("nightly"),
        lambda it: it.schedules.resume("nightly"),
        lambda it: it.schedules.run("nightly"),
        lambda it: it.schedules.delete("nightly"),
        lambda it: it.messages.status("workers", "id"),
        lambda it: it.messages.wait("workers", "id"),
        lambda it: it.messages.cancel("workers", "id"),
    ],
)
@on_event_loop
async def test_an_rpc_that_the_node_lacks_is_not_yet_supported(
    quorate_cluster: DevCluster, call: Callable[[AsyncClient], Awaitable[object]]
) -> None:
    async with older(quorate_cluster) as (aio, _):
        with fails("NOT_YET_SUPPORTED"):
            await call(aio)


@on_event_loop
async def test_defaults_and_the_bus_fall_back(quorate_cluster: DevCluster, client: Client) -> None:
    async with older(quorate_cluster) as (aio, _):
        await aio.topics.create("jobs", queue=False, partitioner="xxh3", retention=Retention(60), labels={"a": "b"})
        await aio.subscriptions.create("workers", "jobs", max_deliveries_per_second=None)
        await aio.bus("shop", "till", retry=1).submit_task("mail", 1)
    assert not client.topics.get("shop.tasks").queue


@on_event_loop
async def test_full_compatibility_works_and_is_reported(quorate_cluster: DevCluster) -> None:
    async with older(quorate_cluster) as (aio, _):
        await aio.schemas.put("anything", "json", "{}", compatibility="full")
        schemas = [await aio.schemas.get("anything"), *await aio.schemas.list()]
        await aio.schemas.delete("anything")
    reported = [it.compatibility for it in schemas if it.name == "anything"]
    assert reported == [v1.SchemaCompatibility.SCHEMA_COMPATIBILITY_FULL] * 2


@on_event_loop
async def test_without_reflection_nothing_is_checked(quorate_cluster: DevCluster, client: Client) -> None:
    async with older(quorate_cluster, grpc.StatusCode.UNIMPLEMENTED) as (aio, _):
        assert (await aio.topics.create("jobs", queue=True)).queue


@on_event_loop
async def test_a_check_that_fails_is_repeated_and_leaves_no_doubt(quorate_cluster: DevCluster) -> None:
    async with older(quorate_cluster, grpc.StatusCode.UNAVAILABLE) as (aio, methods):
        with fails("NOT_YET_SUPPORTED", maybe_executed=False):
            await aio.topics.create("jobs", queue=True)
    assert methods == []
