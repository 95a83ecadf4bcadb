"""A cluster of three nodes that loses a leader."""

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator

import pytest
from waiting import TIMEOUT, on_event_loop

from quorate import AsyncClient, AsyncDelivery, Published, QuorateError, _cluster, _connections, v1
from quorate._leaders import Leaders
from quorate.testing import DevCluster


@pytest.fixture
def cluster() -> Iterator[DevCluster]:
    with DevCluster(3) as cluster:
        yield cluster


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.02)


@pytest.mark.parametrize("fault", ["kill", "pause"])
@on_event_loop
async def test_nothing_is_lost_or_stored_twice_and_keys_stay_in_order(cluster: DevCluster, fault: str) -> None:
    async with AsyncClient(cluster.servers, timeout=TIMEOUT) as admin:
        await admin.topics.create("jobs", partitions=3)
        await admin.subscriptions.create("workers", "jobs", ordered=True, retry=0)
        leader = 0
        while not leader:
            leader = (await admin.topics.get("jobs")).partition_status[0].leader_node_id
        nodes = (await admin.call(v1.GetClusterRequest(), v1.GetClusterResponse)).cluster.nodes

    # The client is given only the node that will fail, so it must discover the others.
    async with AsyncClient(next(it.address for it in nodes if it.node_id == leader), timeout=TIMEOUT) as client:
        handled: dict[int, list[int]] = defaultdict(list)
        read: list[int] = []
        receipts: list[asyncio.Future[Published]] = []
        subscriber, reader = client.subscriber("workers"), client.reader("jobs", start="latest")
        publisher, enough = client.publisher("jobs", timeout=TIMEOUT), asyncio.Event()

        async def handle(job: AsyncDelivery) -> None:
            handled[int(job.ordering_key)].append(job.json())

        async def follow() -> None:
            async for message in reader:
                read.append(message.json())

        async def publish() -> None:
            for number in itertools.count():
                receipts.append(await publisher.send(number, ordering_key=str(number % 12)))
                if enough.is_set():
                    return
                if number >= 50:
                    await receipts[-50]
                await asyncio.sleep(0.002)

        await client.replier("ping").start(lambda _: "pong")
        await reader.start()
        async with asyncio.TaskGroup() as group:
            group.create_task(subscriber.run(handle))
            group.create_task(follow())
            publishing = group.create_task(publish())
            await until(lambda: len(handled) == 12 and len(read) > 100)
            await asyncio.to_thread(cluster.cli, "dev", fault, str(leader))
            before = len(receipts)
            await until(lambda: len(receipts) > before + 150)
            enough.set()
            await publishing
            await publisher.flush()
            total = len(receipts)
            await until(lambda: len(read) >= total and sum(len(set(it)) for it in handled.values()) == total)
            subscriber.stop()
            await reader.close()

        stored = {it.message_id: it.json() async for it in client.reader("jobs", stop_at_end=True)}
        assert stored == {receipt.result().message_id: number for number, receipt in enumerate(receipts)}
        assert sorted(read) == list(range(total))
        for key, numbers in handled.items():
            # A failover may repeat messages, but skips none.
            assert list(dict.fromkeys(numbers)) == list(range(key, total, 12))
            assert [number for number in read if number % 12 == key] == list(range(key, total, 12))

        while True:
            try:
                assert (await client.request("ping", timeout=30)).text == "pong"
                break
            except QuorateError:
                # The replier may still be reconnecting.
                await asyncio.sleep(0.1)


@on_event_loop
async def test_the_cluster_map_gets_all_clients_past_a_frozen_leader_without_keepalives(
    cluster: DevCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Without keepalives and a limit for each attempt, only the map can end a call to the frozen node.
    options = [it for it in _connections._CHANNEL_OPTIONS if "keepalive" not in it[0] and "ping" not in it[0]]
    monkeypatch.setattr(_connections, "_CHANNEL_OPTIONS", options)
    monkeypatch.setattr(_cluster, "_ATTEMPT_SECONDS", TIMEOUT)
    cluster.cli("topic", "create", "jobs")
    cluster.cli("subscription", "create", "workers", "--topic", "jobs")

    # The client is given only the leader, so its first watch of the map freezes too.
    async with (
        AsyncClient(cluster.servers[cluster.leader("jobs") - 1], timeout=TIMEOUT) as client,
        client.subscriber("workers") as deliveries,
        client.reader("jobs") as reader,
    ):
        await client.publish("jobs", "before")
        await (await anext(deliveries)).ack()
        await until(lambda: all(client._cluster.state_of(it) == "READY" for it in cluster.servers))

        cluster.freeze_leader("jobs")
        await client.publish("jobs", "after")
        assert [(await anext(reader)).text for _ in range(2)] == ["before", "after"]
        delivery = await anext(deliveries)
        assert delivery.text == "after"
        await delivery.ack()


def cluster_map(leader: int, term: int, *, unreachable: int = 0) -> v1.ClusterMap:
    partition = v1.PartitionPlacement(leader_node_id=leader, leader_term=term)
    nodes = [v1.Node(node_id=node, reachable=node != unreachable) for node in (1, 2, 3)]
    return v1.ClusterMap(nodes=nodes, topics=[v1.TopicPlacement(topic_id=7, partitions=[partition])])


def test_a_node_counts_as_hung_only_if_it_is_both_unreachable_and_replaced() -> None:
    leaders = Leaders()
    assert leaders.merge(cluster_map(1, term=1)) == set()
    assert leaders.merge(cluster_map(2, term=2)) == set()
    assert leaders.merge(cluster_map(2, term=2, unreachable=2)) == set()
    assert leaders.merge(cluster_map(0, term=0, unreachable=2)) == set()
    assert leaders.merge(cluster_map(3, term=3, unreachable=2)) == {2}
    assert leaders.merge(cluster_map(3, term=3, unreachable=2)) == set()


def test_the_map_of_a_resumed_node_does_not_bring_back_its_old_leadership() -> None:
    leaders = Leaders()
    leaders.merge(cluster_map(2, term=2))
    outdated = cluster_map(1, term=1, unreachable=2)
    assert leaders.merge(outdated) == set()
    assert outdated.topics[0].partitions[0].leader_node_id == 2


@on_event_loop
async def test_a_subscriber_fails_when_one_partition_of_its_stream_stays_without_a_leader(
    cluster: DevCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster.async_client() as client:
        await client.topics.create("jobs", partitions=3, replication_factor=1)
        await client.subscriptions.create("workers", "jobs")
        nodes = [it.replica_node_ids[0] for it in (await client.topics.get("jobs")).partition_status]
        assert len(set(nodes)) > 1
        # All partitions share one stream to a node that survives, as when the client can reach only that node.
        survivor = cluster.servers[nodes[0] % 3]
        monkeypatch.setattr(client._cluster, "leader", lambda *_: survivor)
        async with client.subscriber("workers", reconnect_timeout=1) as deliveries:
            await asyncio.to_thread(cluster.cli, "dev", "kill", str(nodes[0]))
            with pytest.raises(QuorateError) as raised:
                await anext(deliveries)
        assert raised.value.reason == "NO_LEADER"
