"""One round with the Python SDK or with nats-py: `client.py BROKER SERVERS NAME COUNT LOAD`. See compare.py."""

import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial

import nats
import nats.errors
import quorate

MESSAGE_BYTES = 1024
IN_FLIGHT = 1_000
TASKS = 256
PAYLOADS = [os.urandom(MESSAGE_BYTES) for _ in range(IN_FLIGHT)]
START_SECONDS = 60

results: dict[str, dict[str, float]] = {}


@contextmanager
def measure(step: str) -> Iterator[None]:
    began, cpu = time.perf_counter(), time.process_time()
    yield
    results[step] = {"seconds": time.perf_counter() - began, "cpu_seconds": time.process_time() - cpu}


async def measure_tasks(count: int, publish: Callable[[bytes], Awaitable[object]]) -> None:
    numbers = iter(range(count))

    async def task() -> None:
        for number in numbers:
            await publish(PAYLOADS[number % IN_FLIGHT])

    await publish(b"")
    with measure("256 tasks"):
        await asyncio.gather(*(task() for _ in range(TASKS)))


async def with_quorate(servers: str, name: str, count: int, load: str) -> None:
    async with quorate.AsyncClient(servers) as client:
        await client.topics.create(name, replication_factor=3)
        if load == "tasks":
            await measure_tasks(count, client.publisher(name).publish)
            await client.topics.delete(name)
            return
        # The buffer counts 32 bytes more for each message.
        publisher = client.publisher(name, buffer_bytes=IN_FLIGHT * (MESSAGE_BYTES + 32))
        await publisher.publish(b"")
        await client.subscriptions.create(name, name)
        with measure("publish"):
            for number in range(count):
                await publisher.send(PAYLOADS[number % IN_FLIGHT])
            await publisher.flush()

        subscriber, left = client.subscriber(name, outstanding_messages=IN_FLIGHT), count

        async def handle(delivery: quorate.AsyncDelivery) -> None:
            nonlocal left
            assert len(delivery.data) == MESSAGE_BYTES
            left -= 1
            if not left:
                subscriber.stop()

        with measure("consume"):
            await subscriber.run(handle)
        await client.topics.delete(name)


async def nats_leader(servers: str, name: str) -> str:
    """Creates a stream, and returns the address of its leader. Quorate's SDK connects to the leader too."""
    connection = await nats.connect(servers.split(",")[0])
    stream = connection.jetstream(timeout=2)
    deadline = time.monotonic() + START_SECONDS
    while True:
        try:
            info = await stream.add_stream(name=name, subjects=[name], num_replicas=3)
            break
        except nats.errors.Error:
            # A new cluster refuses streams until it has a leader.
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.2)
    await connection.close()
    assert info.cluster and info.cluster.leader
    return servers.split(",")[int(info.cluster.leader.removeprefix("n"))]


async def with_nats(servers: str, name: str, count: int, load: str) -> None:
    connection = await nats.connect(await nats_leader(servers, name))
    stream = connection.jetstream(publish_async_max_pending=IN_FLIGHT)
    if load == "tasks":
        await measure_tasks(count, partial(stream.publish, name))
        await stream.delete_stream(name)
        await connection.close()
        return
    subscription = await stream.pull_subscribe(name, durable=name)
    with measure("publish"):
        for number in range(count):
            await stream.publish_async(name, PAYLOADS[number % IN_FLIGHT])
        await stream.publish_async_completed()
    assert (await stream.stream_info(name)).state.messages == count

    with measure("consume"):
        left = count
        while left:
            for message in await subscription.fetch(min(left, IN_FLIGHT // 2)):
                assert len(message.data) == MESSAGE_BYTES
                left -= 1
                # Only the last ack is confirmed.
                await (message.ack() if left else message.ack_sync())
    await stream.delete_stream(name)
    await connection.close()


if __name__ == "__main__":
    run = {"quorate": with_quorate, "nats": with_nats}[sys.argv[1]]
    asyncio.run(run(sys.argv[2], sys.argv[3], int(sys.argv[4]), sys.argv[5]))
    print(json.dumps(results))
