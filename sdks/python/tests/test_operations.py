"""An operator's calls: erasures, drains and verifications. They change the whole cluster, so it is their own."""

from collections.abc import Iterator
from datetime import timedelta

import grpc
import pytest
from waiting import fails

from quorate import Client, v1
from quorate._message import duration
from quorate.testing import DevCluster
from quorate.v1.cluster_pb2_grpc import ClusterServiceStub


@pytest.fixture(scope="module")
def cluster() -> Iterator[DevCluster]:
    with DevCluster(2) as cluster:
        yield cluster


@pytest.fixture
def operator(cluster: DevCluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


def partial_verification(cluster: DevCluster, request: v1.VerifyClusterRequest) -> v1.VerifyClusterResponse:
    """Returns a first page that has some of the partitions.

    A node ends a page when the call's deadline is near. The deadline that fits depends on the machine's speed.
    """
    with grpc.insecure_channel(cluster.servers[0]) as channel:
        stub = ClusterServiceStub(channel)  # type: ignore[no-untyped-call]
        for milliseconds in [2**exponent for exponent in range(12)] * 20:
            try:
                page: v1.VerifyClusterResponse = stub.VerifyCluster(request, timeout=milliseconds / 1_000)
            except grpc.RpcError as error:
                # A deadline that passes before the request is sent can also end the connection.
                assert error.code().name in ("DEADLINE_EXCEEDED", "CANCELLED", "UNAVAILABLE"), error
            else:
                if page.partitions and page.next_page_token:
                    return page
    raise AssertionError("no deadline has ended a page early")


def test_a_verification_continues_at_its_page_token(cluster: DevCluster, operator: Client) -> None:
    operator.topics.create("books", partitions=16)
    request = v1.VerifyClusterRequest(topic="books")
    pages = [partial_verification(cluster, request)]
    while pages[-1].next_page_token:
        request.page_token = pages[-1].next_page_token
        pages.append(operator.call(request, v1.VerifyClusterResponse))
    assert [it.partition for page in pages for it in page.partitions] == list(range(16))
    operator.topics.delete("books")


def test_a_node_gets_replicas_again_once_its_drain_is_cancelled(operator: Client) -> None:
    def drain(*, cancel: bool) -> list[int]:
        """Returns the nodes that are draining afterwards."""
        operator.call(v1.DrainNodeRequest(node_id=2, cancel=cancel), v1.DrainNodeResponse)
        nodes = operator.call(v1.GetClusterRequest(), v1.GetClusterResponse).cluster.nodes
        return [node.node_id for node in nodes if node.draining]

    assert drain(cancel=False) == [2]
    with fails("REPLICATION_FACTOR_TOO_HIGH"):
        operator.topics.create("orders", replication_factor=2)
    assert drain(cancel=True) == []
    assert operator.topics.create("orders", replication_factor=2).replication_factor == 2
    operator.topics.delete("orders")


def test_a_repeated_erasure_starts_no_further_one(operator: Client) -> None:
    def erase(request_id: str) -> int:
        return operator.call(v1.EraseClusterRequest(request_id=request_id), v1.EraseClusterResponse).number

    first = erase("first")
    assert [erase("first"), erase("second")] == [first, first + 1]
    erase("first")
    assert operator.call(v1.GetErasureRequest(), v1.GetErasureResponse).number == first + 1


def test_the_interval_of_erasures_is_set_kept_and_removed(operator: Client) -> None:
    def erase(every: timedelta | None) -> timedelta | None:
        """Returns the interval that the cluster has afterwards."""
        request = v1.EraseClusterRequest(every=None if every is None else duration(every))
        operator.call(request, v1.EraseClusterResponse)
        erasure = operator.call(v1.GetErasureRequest(), v1.GetErasureResponse)
        return erasure.every.ToTimedelta() if erasure.HasField("every") else None

    minute = timedelta(minutes=1)
    with fails("INVALID_ARGUMENT"):
        erase(minute - timedelta(milliseconds=1))
    assert [erase(minute), erase(None), erase(timedelta(0))] == [minute, minute, None]
