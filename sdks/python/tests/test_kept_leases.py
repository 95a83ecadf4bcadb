"""Leases that outlast a planned change of leader. The ack deadline and the retry pause outlast the tests."""

import asyncio
from collections.abc import Iterator

import pytest
from waiting import TIMEOUT, on_event_loop

from quorate import AsyncClient, AsyncSubscriber, Settled
from quorate.testing import DevCluster


@pytest.fixture
def cluster() -> Iterator[DevCluster]:
    with DevCluster(3) as cluster:
        yield cluster


async def next_attempt(subscriber: AsyncSubscriber) -> tuple[str, int, str]:
    job = await anext(subscriber)
    assert await job.ack() == Settled.DONE
    return job.text, job.attempt, job.last_error


@pytest.mark.parametrize("change", ["transfer", "restart"])
@on_event_loop
async def test_a_worker_keeps_its_leases_through_a_planned_change_of_leader(cluster: DevCluster, change: str) -> None:
    async with AsyncClient(cluster.servers, timeout=TIMEOUT) as admin:
        await admin.topics.create("jobs")
        await admin.subscriptions.create("workers", "jobs", ack_deadline=600, retry=600)
        for data in ("acked", "failed", "unsettled", "prefetched"):
            await admin.publish("jobs", data)
        leader = (await admin.topics.get("jobs")).partition_status[0].leader_node_id
        command = (
            ["partition", "transfer-leader", "jobs", "0"] if change == "transfer" else ["dev", "restart", str(leader)]
        )

        async with AsyncClient(cluster.servers[leader - 1], timeout=TIMEOUT) as client:
            holder = client.subscriber("workers")
            acked, failed, unsettled = [await anext(holder) for _ in range(3)]
            while (await admin.subscriptions.get("workers")).partition_status[0].in_flight_messages < 4:
                await asyncio.sleep(0.02)
            async with admin.subscriber("workers") as other:
                await asyncio.to_thread(cluster.cli, *command)
                holder.stop()
                # Redeliveries of the earlier messages would come first.
                assert await next_attempt(other) == ("prefetched", 1, "")
                assert not acked.lease_lost
                assert await acked.ack() == Settled.DONE
                assert await failed.nack("boom", delay=0) == Settled.DONE
                assert await next_attempt(other) == ("failed", 2, "boom")
                # After a transfer, the stream continues, so the subscriber doesn't learn that its end returns nothing.
                if change == "restart":
                    await holder.close()
                    assert await next_attempt(other) == (unsettled.text, 2, "")
