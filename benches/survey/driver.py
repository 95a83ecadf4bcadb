"""The survey's driver for the Python SDK's two clients, nats-py and Celery.

benches/src/survey/drivers.rs describes its arguments and its output. Its loads are those of the same names in the Go
driver, except that workers and repliers have a process of their own.
"""

import asyncio
import itertools
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

lazy import celery
lazy import nats
lazy import quorate
lazy from nats.aio.client import Client as NatsConnection
lazy from nats.aio.msg import Msg

INTERFACE, LOAD = sys.argv[1:3]
SETTINGS = dict(argument.split("=") for argument in sys.argv[3:])
SERVERS = os.environ["QUORATE_SERVER"].split(",")
NAME, SECONDS = SETTINGS["name"], float(SETTINGS["seconds"])
SIZE, COUNT, CALLERS, WINDOW = (int(SETTINGS.get(name, 0)) for name in ("size", "count", "callers", "window"))

# Each payload begins with its index. Together they are larger than a batch, so batches don't compress.
PAYLOADS = [index.to_bytes(2) + os.urandom(SIZE - 2) for index in range(min(1 << 16, (4 << 20) // SIZE + 1))]
KEYS_READ = 100
NATS_WINDOW = 1_000

SCRIPTS = {
    "python": """
import sys, quorate
with quorate.Client(sys.argv[1]) as client:
    client.publish(sys.argv[2], b"x" * int(sys.argv[3]))
""",
    "nats-py": """
import asyncio, sys, nats
async def main():
    connection = await nats.connect(sys.argv[1])
    await connection.jetstream().publish(sys.argv[2], b"x" * int(sys.argv[3]))
    await connection.close()
asyncio.run(main())
""",
}


def payload(number: int) -> bytes:
    return PAYLOADS[number % len(PAYLOADS)]


def expect(got: object, wanted: object) -> None:
    assert got == wanted, f"got {got!r:.40}, wanted {wanted!r:.40}"


def counter() -> Callable[[bytes], bool]:
    """Returns a function that checks a payload, and says whether it was the last one."""
    taken = itertools.count(1)

    def take(data: bytes) -> bool:
        assert data == PAYLOADS[int.from_bytes(data[:2])]
        return next(taken) == COUNT

    return take


def tell(*line: object) -> None:
    print(*line, flush=True)
    sys.stdin.readline()


@contextmanager
def measure(operations: Callable[[], int] = lambda: COUNT) -> Iterator[None]:
    tell("begin")
    began, before = time.perf_counter(), sum(os.times()[:4])
    yield
    tell("end", operations(), time.perf_counter() - began, sum(os.times()[:4]) - before)


@contextmanager
def timed_numbers() -> Iterator[Callable[[], Iterator[int]]]:
    """Measures callers that each take the numbers of their operations from an iterator, until the time is over."""
    numbers = itertools.count(1)

    def of_one_caller() -> Iterator[int]:
        while time.perf_counter() < end:
            yield next(numbers)

    with measure(lambda: next(numbers) - 1):
        end = time.perf_counter() + SECONDS
        yield of_one_caller


def repeat(operation: Callable[[int], object]) -> None:
    def call() -> None:
        for number in numbers():
            operation(number)

    operation(0)
    with timed_numbers() as numbers, ThreadPoolExecutor(CALLERS) as threads:
        others = [threads.submit(call) for _ in range(CALLERS - 1)]
        call()
        for other in others:
            other.result()


async def repeat_async(operation: Callable[[int], Awaitable[object]]) -> None:
    async def call() -> None:
        for number in numbers():
            await operation(number)

    await operation(0)
    with timed_numbers() as numbers:
        await asyncio.gather(*(call() for _ in range(CALLERS)))


@contextmanager
def other_process(interface: str, load: str) -> Iterator[None]:
    """Runs a load that prints a line when it is ready, and then serves."""
    with subprocess.Popen(
        [sys.executable, __file__, interface, load, *sys.argv[3:]], stdout=subprocess.PIPE
    ) as process:
        try:
            assert process.stdout and process.stdout.readline()
            yield
        finally:
            process.kill()


def run_scripts(server: str) -> None:
    repeat(lambda _: subprocess.check_call([sys.executable, "-c", SCRIPTS[INTERFACE], server, NAME, str(SIZE)]))


def blocking_topic(client: quorate.Client) -> None:
    client.topics.create(NAME)
    if LOAD == "publish":
        return repeat(lambda number: client.publish(NAME, payload(number)))
    if LOAD == "script":
        return run_scripts(SERVERS[0])

    def send() -> None:
        for number in range(1, COUNT):
            publisher.send(payload(number))
        publisher.flush()

    if LOAD == "consume":
        client.subscriptions.create(NAME, NAME)
    publisher, take = client.publisher(NAME), counter()
    publisher.publish(payload(0))
    if LOAD == "send":
        with measure():
            send()
        return expect(client.topics.get(NAME).partition_status[0].end_offset, COUNT)
    send()
    with measure():
        if LOAD == "consume":
            subscriber = client.subscriber(NAME)
            subscriber.run(lambda delivery: subscriber.stop() if take(delivery.data) else None)
        else:
            assert any(take(message.data) for message in client.reader(NAME, stop_at_end=True))


def blocking_store(client: quorate.Client) -> None:
    client.topics.create_store(NAME)
    store = client.store(NAME)

    def get(number: int) -> None:
        entry = store.get(str(number))
        expect(entry and entry.data, payload(number))

    if LOAD == "put":
        repeat(lambda number: store.put(str(number), payload(number)))
        return get(1)
    with client.publisher(NAME) as publisher:
        for number in range(COUNT or KEYS_READ):
            publisher.send(payload(number), ordering_key=str(number))
    if LOAD == "get":
        return repeat(lambda number: get(number % KEYS_READ))
    with measure():
        expect(sum(entry.data == payload(int(entry.key)) for entry in store.list()), COUNT)


def echo(text: str) -> str:
    return text


def run_tasks(submit: Callable[[str], object], result: Callable[[str], object]) -> None:
    """No worker runs for the load `submit`."""
    texts = [data.hex()[:SIZE] for data in PAYLOADS[:1_000]]
    if LOAD == "submit":
        return repeat(lambda number: submit(texts[number % len(texts)]))
    with other_process(INTERFACE, "work"):
        repeat(lambda number: expect(result(text := texts[number % len(texts)]), text))


def blocking_tasks(client: quorate.Client) -> None:
    bus = client.bus(NAME, "survey")
    task = bus.task(echo)
    if LOAD != "work":
        return run_tasks(task.submit, lambda text: task.submit(text).result())
    bus.start()
    print(flush=True)
    bus.run()


def with_client() -> None:
    with quorate.Client() as client:
        match LOAD:
            case "publish" | "send" | "consume" | "read" | "script":
                blocking_topic(client)
            case "put" | "get" | "list":
                blocking_store(client)
            case "submit" | "result" | "work":
                blocking_tasks(client)
            case "request":
                with other_process("python", "reply"):
                    repeat(lambda number: expect(client.request(NAME, payload(number)).data, payload(number)))
            case "reply":
                client.replier(NAME).start(lambda request: request.data)
                print(flush=True)
                time.sleep(3_600)


async def async_topic(client: quorate.AsyncClient) -> None:
    await client.topics.create(NAME)
    # The buffer counts 32 bytes more for each message.
    publisher = client.publisher(NAME, buffer_bytes=WINDOW * (SIZE + 32)) if WINDOW else client.publisher(NAME)
    if LOAD == "publish" and CALLERS == 1:
        return await repeat_async(lambda number: client.publish(NAME, payload(number)))
    if LOAD == "publish":
        return await repeat_async(lambda number: publisher.publish(payload(number)))

    async def send() -> None:
        for number in range(1, COUNT):
            await publisher.send(payload(number))
        await publisher.flush()

    async def handle(delivery: quorate.AsyncDelivery) -> None:
        if take(delivery.data):
            subscriber.stop()

    if LOAD == "consume":
        await client.subscriptions.create(NAME, NAME)
    take = counter()
    await publisher.publish(payload(0))
    if LOAD == "send":
        with measure():
            await send()
        return expect((await client.topics.get(NAME)).partition_status[0].end_offset, COUNT)
    await send()
    with measure():
        if LOAD == "consume":
            subscriber = client.subscriber(NAME, outstanding_messages=WINDOW) if WINDOW else client.subscriber(NAME)
            await subscriber.run(handle)
        else:
            expect(sum([take(message.data) async for message in client.reader(NAME, stop_at_end=True)]), 1)


async def with_async_client() -> None:
    async def request(number: int) -> None:
        expect((await client.request(NAME, payload(number))).data, payload(number))

    async with quorate.AsyncClient() as client:
        match LOAD:
            case "publish" | "send" | "consume" | "read":
                await async_topic(client)
            case "request":
                with other_process("python", "reply"):
                    await repeat_async(request)


async def create_stream(connection: NatsConnection) -> str:
    """Returns the address of the new stream's leader. Quorate's SDK connects to the leader too."""
    while True:
        try:
            info = await connection.jetstream(timeout=1).add_stream(name=NAME, subjects=[NAME], num_replicas=3)
        except nats.errors.Error as error:
            # A new cluster refuses streams until it has a leader. The survey limits the time.
            print(error, file=sys.stderr)
            await asyncio.sleep(0.1)
        else:
            assert info.cluster and info.cluster.leader
            return SERVERS[int(info.cluster.leader.removeprefix("n")) - 1]


async def nats_topic(leader: str) -> None:
    stream = (await nats.connect(leader)).jetstream(publish_async_max_pending=NATS_WINDOW)
    if LOAD == "publish":
        return await repeat_async(lambda number: stream.publish(NAME, payload(number)))
    if LOAD == "script":
        return run_scripts(leader)

    async def send() -> None:
        for number in range(COUNT):
            await stream.publish_async(NAME, payload(number))
        await stream.publish_async_completed()

    if LOAD == "send":
        with measure():
            await send()
        return expect((await stream.stream_info(NAME)).state.messages, COUNT)
    await send()
    take, is_last = counter(), False
    if LOAD == "read":
        with measure():
            async for message in (await stream.subscribe(NAME, ordered_consumer=True)).messages:
                if take(message.data):
                    return
    worker = await stream.pull_subscribe(NAME, durable=NAME)
    with measure():
        while not is_last:
            for message in await worker.fetch(NATS_WINDOW // 2):
                # Only the last acknowledgement is confirmed.
                await (message.ack_sync() if (is_last := take(message.data)) else message.ack())


async def with_nats() -> None:
    async def request(number: int) -> None:
        expect((await connection.request(NAME, payload(number), timeout=5)).data, payload(number))

    async def reply(message: Msg) -> None:
        await message.respond(message.data)

    connection = await nats.connect(SERVERS[0])
    match LOAD:
        case "publish" | "send" | "consume" | "read" | "script":
            await nats_topic(await create_stream(connection))
        case "request":
            with other_process("nats-py", "reply"):
                await repeat_async(request)
        case "reply":
            await connection.subscribe(NAME, cb=reply)
            await request(0)
            print(flush=True)
            await asyncio.Future()


def with_celery() -> None:
    """Tasks are as safe as Quorate's: in a quorum queue, with confirms and late acknowledgements. Results aren't."""
    app = celery.Celery(broker=SERVERS[0], backend="rpc://")
    app.conf.update(
        task_default_queue=NAME,
        task_default_queue_type="quorum",
        task_acks_late=True,
        broker_transport_options={"confirm_publish": True},
        worker_enable_remote_control=False,
    )
    task: Any = app.task(echo, name="echo")
    if LOAD != "work":
        return run_tasks(task.delay, lambda text: task.delay(text).get())
    # The first task waits for the worker.
    print(flush=True)
    app.worker_main(["--quiet", "worker", "--pool=solo", "--without-gossip", "--without-mingle", "--without-heartbeat"])


if __name__ == "__main__":
    match INTERFACE:
        case "python":
            with_client()
        case "asyncio":
            asyncio.run(with_async_client())
        case "nats-py":
            asyncio.run(with_nats())
        case "celery":
            with_celery()
