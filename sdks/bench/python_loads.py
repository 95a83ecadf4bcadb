"""One round of a load with the Python code that the manual teaches, or with its equivalent in nats-py.

Usage: `python_loads.py blocking|asyncio BROKER SERVERS NAME COUNT LOAD`. See compare.py.
"""

import asyncio
import itertools
import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import nats
import quorate
from client import measure, nats_leader, results
from nats.aio.client import Client as NatsConnection

PAYLOAD = os.urandom(100)
IN_FLIGHT = 1_000

# Both kinds of programs get the address and the name as arguments.
REPLIERS = {
    "quorate": """
import sys, quorate
with quorate.Client(sys.argv[1]) as client:
    client.replier(sys.argv[2]).start(lambda request: request.data)
    print(flush=True)
    sys.stdin.read()
""",
    "nats": """
import asyncio, sys, nats
async def reply(request):
    await request.respond(request.data)
async def main():
    connection = await nats.connect(sys.argv[1])
    await connection.subscribe(sys.argv[2], cb=reply)
    await connection.request(sys.argv[2], b"", timeout=5)
    print(flush=True)
    await asyncio.to_thread(sys.stdin.read)
asyncio.run(main())
""",
}
SCRIPTS = {
    "quorate": """
import sys, quorate
with quorate.Client(sys.argv[1]) as client:
    client.publish(sys.argv[2], b"x" * 100)
""",
    "nats": """
import asyncio, sys, nats
async def main():
    connection = await nats.connect(sys.argv[1])
    await connection.jetstream().publish(sys.argv[2], b"x" * 100)
    await connection.close()
asyncio.run(main())
""",
}


@contextmanager
def replier(broker: str, servers: str, name: str) -> Iterator[None]:
    """Answers requests in another process."""
    command = [sys.executable, "-c", REPLIERS[broker], servers, name]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout and process.stdout.readline()
        yield


def measure_scripts(broker: str, servers: str, name: str, count: int) -> None:
    began = time.perf_counter()
    for _ in range(count):
        subprocess.check_call([sys.executable, "-c", SCRIPTS[broker], servers, name])
    seconds, usage = time.perf_counter() - began, resource.getrusage(resource.RUSAGE_CHILDREN)
    results["import, publish and exit"] = {"seconds": seconds, "cpu_seconds": usage.ru_utime + usage.ru_stime}


def small_messages(client: quorate.Client, name: str, count: int) -> None:
    # The first publish waits for the partition's leader. The worker and the reader don't count its message.
    client.publish(name, b"")
    client.subscriptions.create(name, name, start="latest")
    with measure("send"), client.publisher(name) as publisher:
        for _ in range(count):
            publisher.send(PAYLOAD)

    subscriber, numbers = client.subscriber(name), itertools.count(1)

    def handle(delivery: quorate.Delivery) -> None:
        assert delivery.data == PAYLOAD
        if next(numbers) == count:
            subscriber.stop()

    with measure("worker"):
        subscriber.run(handle)
    with measure("reader"):
        assert sum(message.data == PAYLOAD for message in client.reader(name, stop_at_end=True)) == count


def blocking(servers: str, name: str, count: int, load: str) -> None:
    with quorate.Client(servers) as client:
        client.topics.create(name, replication_factor=3)
        if load == "small":
            small_messages(client, name, count)
        elif load == "loop":
            client.publish(name, PAYLOAD)
            with measure("publish in a loop"):
                for _ in range(count):
                    client.publish(name, PAYLOAD)
        elif load == "request":
            with replier("quorate", servers, name), measure("request"):
                for _ in range(count):
                    assert client.request(name, PAYLOAD).data == PAYLOAD
        else:
            measure_scripts("quorate", servers, name, count)
        client.topics.delete(name)


async def small_messages_with_asyncio(client: quorate.AsyncClient, name: str, count: int) -> None:
    await client.publish(name, b"")
    await client.subscriptions.create(name, name, start="latest")
    with measure("send"):
        async with client.publisher(name) as publisher:
            for _ in range(count):
                await publisher.send(PAYLOAD)

    subscriber, numbers = client.subscriber(name), itertools.count(1)

    async def handle(delivery: quorate.AsyncDelivery) -> None:
        assert delivery.data == PAYLOAD
        if next(numbers) == count:
            subscriber.stop()

    with measure("worker"):
        await subscriber.run(handle)
    with measure("reader"):
        assert sum([message.data == PAYLOAD async for message in client.reader(name, stop_at_end=True)]) == count


async def with_asyncio(servers: str, name: str, count: int, load: str) -> None:
    async with quorate.AsyncClient(servers) as client:
        await client.topics.create(name, replication_factor=3)
        if load == "small":
            await small_messages_with_asyncio(client, name, count)
        elif load == "loop":
            await client.publish(name, PAYLOAD)
            with measure("publish in a loop"):
                for _ in range(count):
                    await client.publish(name, PAYLOAD)
        else:
            with replier("quorate", servers, name), measure("request"):
                for _ in range(count):
                    assert (await client.request(name, PAYLOAD)).data == PAYLOAD
        await client.topics.delete(name)


async def small_messages_with_nats(connection: NatsConnection, name: str, count: int) -> None:
    stream = connection.jetstream(publish_async_max_pending=IN_FLIGHT)
    worker = await stream.pull_subscribe(name, durable=name)
    with measure("send"):
        for _ in range(count):
            await stream.publish_async(name, PAYLOAD)
        await stream.publish_async_completed()

    with measure("worker"):
        left = count
        while left:
            for message in await worker.fetch(min(left, IN_FLIGHT // 2)):
                assert message.data == PAYLOAD
                left -= 1
                # Only the last ack is confirmed.
                await (message.ack() if left else message.ack_sync())

    with measure("reader"):
        reader = await stream.subscribe(name, ordered_consumer=True)
        left = count
        async for message in reader.messages:
            assert message.data == PAYLOAD
            if not (left := left - 1):
                break


async def with_nats(servers: str, name: str, count: int, load: str) -> None:
    leader = await nats_leader(servers, name)
    connection = await nats.connect(leader)
    stream = connection.jetstream()
    if load == "small":
        await small_messages_with_nats(connection, name, count)
    elif load == "loop":
        with measure("publish in a loop"):
            for _ in range(count):
                await stream.publish(name, PAYLOAD)
    elif load == "request":
        # The stream would answer a request to its own subject.
        subject = f"{name}-service"
        with replier("nats", leader, subject), measure("request"):
            for _ in range(count):
                assert (await connection.request(subject, PAYLOAD, timeout=5)).data == PAYLOAD
    else:
        measure_scripts("nats", leader, name, count)
    await stream.delete_stream(name)
    await connection.close()


def main(style: str, broker: str, servers: str, name: str, count: str, load: str) -> None:
    if broker == "quorate" and style == "blocking":
        blocking(servers, name, int(count), load)
    else:
        asyncio.run((with_nats if broker == "nats" else with_asyncio)(servers, name, int(count), load))
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
