"""Nodes that are killed and restarted."""

import asyncio
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from queue import Queue
from typing import Any

import pytest
from waiting import TIMEOUT, fails, on_event_loop, running, status, until

from quorate import AsyncClient, Client, Delivery, QuorateError, v1
from quorate.testing import DevCluster


@pytest.fixture
def node() -> Iterator[DevCluster]:
    with DevCluster() as node:
        with node.client() as client:
            client.topics.create("jobs")
            client.subscriptions.create("workers", "jobs", retry=0)
        yield node


def leader_in_map(client: Client) -> int:
    [topic] = client.call(v1.GetClusterRequest(), v1.GetClusterResponse).cluster.topics
    return topic.partitions[0].leader_node_id


def test_one_address_is_enough_and_messages_avoid_a_partition_without_a_leader() -> None:
    with DevCluster(3) as cluster, cluster.client() as admin:
        admin.topics.create("jobs", partitions=3, replication_factor=1)
        nodes = [it.replica_node_ids[0] for it in admin.topics.get("jobs").partition_status]
        with Client(cluster.servers[nodes[0] - 1], timeout=TIMEOUT) as client:
            client.subscriptions.list()
            cluster.cli("dev", "kill", str(nodes[0]))
            assert client.subscriptions.list() == []
            client.publish("jobs", "x", partition=next(at for at, it in enumerate(nodes) if it != nodes[0]))
            until(lambda: not leader_in_map(client))
            assert 0 not in {client.publish("jobs", "x").partition for _ in range(6)}


def test_a_handler_keeps_its_message_through_a_restart(node: DevCluster, caplog: pytest.LogCaptureFixture) -> None:
    seen, finish = Queue[Delivery](), threading.Event()

    def handle(job: Delivery) -> None:
        seen.put(job)
        finish.wait(TIMEOUT)

    with node.client() as client, running(client.subscriber("workers"), handle):
        client.publish("jobs", "long")
        job = seen.get(timeout=TIMEOUT)
        node.cli("dev", "kill", "all")
        until(lambda: "has lost its lease" in caplog.text)
        assert job.lease_lost
        node.cli("dev", "restart", "all")
        until(lambda: not job.lease_lost)
        finish.set()
        until(lambda: status(client, "workers", "backlog_messages") == 0)
    assert seen.empty()


def test_the_timeout_of_a_task_does_not_include_storing_its_result(node: DevCluster) -> None:
    [pid] = [process["pid"] for process in node._nodes()]
    returned = threading.Event()
    with node.client() as client:
        bus = client.bus("shop", "billing")

        @bus.task(attempts=1, timeout=1)
        def charge() -> str:
            # `freeze` could take as long as the timeout.
            os.kill(pid, signal.SIGSTOP)
            returned.set()
            return "paid"

        task = charge.submit()
        with bus:
            try:
                assert returned.wait(TIMEOUT)
                time.sleep(1.5)
            finally:
                os.kill(pid, signal.SIGCONT)
            assert task.result(TIMEOUT) == "paid"


@on_event_loop
async def test_workers_wait_out_an_outage_or_say_that_they_stop(
    node: DevCluster, caplog: pytest.LogCaptureFixture
) -> None:
    seen = asyncio.Queue[object]()
    async with node.async_client() as client, AsyncClient(node.servers, timeout=2) as late:
        await client.topics.list()
        await client.replier("patient").start(lambda _: "here")
        await (impatient := client.replier("impatient", reconnect_timeout=1)).start(print)
        await asyncio.to_thread(node.cli, "dev", "kill", "all")

        worker, stopped = (late.subscriber("workers") for _ in range(2))
        bus = late.bus("shop", "mailer")
        bus.register_task_handler("mail", seen.put)
        runs = [asyncio.create_task(it) for it in (stopped.run(print), worker.run(seen.put), bus.run())]
        lines = [f'waiting for the cluster name="{it}"' for it in ("patient", "workers", "mail")] + ["has stopped"]
        await asyncio.to_thread(until, lambda: all(line in caplog.text for line in lines))
        stopped.stop()
        await runs[0]
        with pytest.raises(QuorateError):
            await impatient.close()

        await asyncio.to_thread(node.cli, "dev", "restart", "all")
        await client.bus("shop", "till").submit_task("mail", "task")
        assert await seen.get() == "task"
        await client.publish("jobs", "job")
        assert "job" in repr(await seen.get())
        while True:
            try:
                assert (await client.request("patient", timeout=30)).text == "here"
                break
            except QuorateError:
                # The replier may still be reconnecting.
                await asyncio.sleep(0.1)
    await asyncio.gather(*runs)


@pytest.mark.parametrize(("options", "seconds"), [({}, (30, 60)), ({"timeout": 3}, (3, 3))])
def test_the_clients_timeout_replaces_the_defaults_of_requests_and_of_publishing(
    node: DevCluster, options: dict[str, Any], seconds: tuple[float, float]
) -> None:
    with Client(node.servers, **options) as client:
        assert (client._inner._core.timeout, client._inner._publish_timeout) == seconds


@on_event_loop
async def test_publishing_and_closing_obey_their_timeouts(node: DevCluster) -> None:
    async with AsyncClient(node.servers, timeout=3) as brief, AsyncClient(node.servers, timeout=3_600) as patient:
        await patient.publish("jobs", "stored")
        # On a busy machine, the brief timeout may also end a call to a healthy node.
        while True:
            with suppress(QuorateError):
                await brief.publish("jobs", "stored")
                break
        await asyncio.to_thread(node.cli, "dev", "kill", "all")
        abandoned = asyncio.create_task(patient.publish("jobs", "abandoned"))
        bus = patient.bus("shop", "till")
        # The limit is far from both the timeouts that apply and those that don't.
        async with asyncio.timeout(40):
            by_client = asyncio.create_task(brief.publish("jobs", "late"))
            for call in (bus.submit_task, bus.publish_event, patient.publish):
                with fails("DEADLINE_EXCEEDED"):
                    await call("jobs", "late", timeout=0.1)
            with pytest.raises(QuorateError):
                await by_client
            abandoned.cancel()
            await patient.close()
