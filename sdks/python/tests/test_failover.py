"""A cluster of three nodes that loses a leader."""

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator

import pytest
from waiting import TIMEOUT, on_event_loop

from quorate import AsyncClient, AsyncDelivery, Published, QuorateError, v1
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
async def test_all_clients_get_past_a_frozen_leader(cluster: DevCluster) -> None:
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

        cluster.freeze_leader("jobs")
        await client.publish("jobs", "after")
        assert [(await anext(reader)).text for _ in range(2)] == ["before", "after"]
        delivery = await anext(deliveries)
        assert delivery.text == "after"
        await delivery.ack()


@on_event_loop
async def test_a_subscriber_fails_when_one_partition_stays_without_a_leader(cluster: DevCluster) -> None:
    async with cluster.async_client() as client:
        await client.topics.create("jobs", partitions=3, replication_factor=1)
        await client.subscriptions.create("workers", "jobs")
        nodes = [it.replica_node_ids[0] for it in (await client.topics.get("jobs")).partition_status]
        assert len(set(nodes)) > 1
        async with client.subscriber("workers", reconnect_timeout=1) as deliveries:
            await asyncio.to_thread(cluster.cli, "dev", "kill", str(nodes[0]))
            with pytest.raises(QuorateError) as raised:
                await anext(deliveries)
        assert raised.value.retryable
