"""Calls end when their caller gives up, and connections when nobody uses them."""

import asyncio
import gc
import logging
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import uvloop
from programs import output_of, python
from waiting import TIMEOUT, fails, on_event_loop, until

from quorate import AsyncClient, Client, QuorateError, v1
from quorate.testing import DevCluster


@pytest.fixture
def silent() -> Iterator[socket.socket]:
    """A server that never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(TIMEOUT)
        yield listener


def address_of(listener: socket.socket) -> str:
    return f"127.0.0.1:{listener.getsockname()[1]}"


def connections_to(cluster: DevCluster) -> set[int]:
    """Returns the local ports of this process's connections to a cluster's node."""
    ports = set()
    for number in os.listdir("/dev/fd"):
        with suppress(OSError):
            copy = os.dup(int(number))
            try:
                connection = socket.socket(fileno=copy)
            except OSError:
                os.close(copy)
                raise
            with connection:
                if connection.family == socket.AF_INET and "{}:{}".format(*connection.getpeername()) in cluster.servers:
                    ports.add(connection.getsockname()[1])
    return ports


@pytest.mark.parametrize("end", ["close", "drop"])
def test_the_connections_end_with_their_client(jobs: None, quorate_cluster: DevCluster, end: str) -> None:
    others, own = connections_to(quorate_cluster), Client()
    topics = own.topics
    own.publish("jobs", "first")
    next(own.reader("jobs"))
    assert connections_to(quorate_cluster) - others
    if end == "close":
        own.close()
    else:
        del own
        gc.collect()
        assert topics.get("jobs").name == "jobs"
        del topics
    until(lambda: gc.collect() >= 0 and not connections_to(quorate_cluster) - others)


def test_closing_ends_the_call_of_another_thread(silent: socket.socket) -> None:
    with ThreadPoolExecutor(1) as thread, Client(address_of(silent), timeout=TIMEOUT) as client:
        listing = thread.submit(client.topics.list)
        # This thread can go on only because the call has released the GIL.
        with silent.accept()[0]:
            client.close()
            with pytest.raises(QuorateError, match="CLIENT_CLOSED"):
                listing.result()


def test_ctrl_c_interrupts_a_blocking_call(silent: socket.socket) -> None:
    code = f"""if True:
        import quorate
        try:
            quorate.Client({address_of(silent)!r}, timeout=1000).topics.list()
        except KeyboardInterrupt:
            print("interrupted")
    """
    with python("-c", code) as program, silent.accept()[0]:
        program.send_signal(signal.SIGINT)
        assert program.communicate(timeout=TIMEOUT)[0] == "interrupted\n"


@on_event_loop
async def test_a_cancelled_call_is_not_sent_later(client: Client) -> None:
    has_key = threading.Event()
    async with AsyncClient(key=lambda: "qk_late" if has_key.wait(TIMEOUT) else "") as aio:
        creation = asyncio.create_task(aio.topics.create("cancelled"))
        await asyncio.sleep(0)
        creation.cancel()
        with pytest.raises(asyncio.CancelledError):
            await creation
        has_key.set()
        await aio.topics.create("books")
    assert [topic.name for topic in client.topics.list()] == ["books"]


class LoopWithoutReaders(asyncio.SelectorEventLoop):
    """Like the default loop of Windows."""

    def add_reader(self, *_: object) -> None:
        raise NotImplementedError


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop, LoopWithoutReaders])
def test_calls_wake_any_event_loop(jobs: None, new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    async def offsets() -> list[int]:
        async with asyncio.timeout(TIMEOUT), AsyncClient() as aio:
            published = await asyncio.gather(*(aio.publish("jobs", number) for number in range(200)))
        return sorted(message.offset for message in published)

    assert asyncio.run(offsets(), loop_factory=new_loop) == list(range(200))


def test_the_lines_of_the_core_reach_the_logger_while_no_call_is_made(
    silent: socket.socket, caplog: pytest.LogCaptureFixture
) -> None:
    def failures() -> list[logging.LogRecord]:
        return [record for record in caplog.records if f"connect failed address={address}" in record.getMessage()]

    address = address_of(silent)
    silent.close()
    with caplog.at_level(logging.DEBUG, "quorate"), Client(address, timeout=0.1) as client:
        with fails("UNREACHABLE"):
            client.topics.list()
        caplog.clear()
        until(failures)
    assert (failures()[0].name, failures()[0].levelname) == ("quorate", "DEBUG")


def test_a_call_that_may_have_been_executed_is_repeated_only_if_it_is_idempotent() -> None:
    started, finish = threading.Semaphore(0), threading.Event()

    def hang(_: object) -> None:
        started.release()
        finish.wait(TIMEOUT)

    with DevCluster() as cluster, Client(cluster.servers, timeout=TIMEOUT) as client, ThreadPoolExecutor(2) as threads:
        replier = client.replier("price", shutdown_timeout=0)
        replier.start(hang)
        request = v1.SendRequestRequest(name="price")
        once = threads.submit(client.call, request, v1.SendRequestResponse)
        repeated = threads.submit(client.call, request, v1.SendRequestResponse, idempotent=True)
        assert started.acquire(timeout=TIMEOUT) and started.acquire(timeout=TIMEOUT)
        cluster.kill(1)
        with fails("CONNECTION_LOST", maybe_executed=True):
            once.result()
        assert not repeated.done()
        finish.set()
        client.close()
        with fails("CLIENT_CLOSED", maybe_executed=True):
            repeated.result()


def test_a_panic_of_the_core_is_an_ordinary_exception(jobs: None) -> None:
    program = """
        import resource, quorate
        client, limits = quorate.Client(), resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            client.publish("jobs", b"without file descriptors, the runtime can't start")
        except Exception as error:
            print(type(error).__name__)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        print(client.publish("jobs", b"later").offset)
    """
    assert output_of(program) == "PanicException\n0\n"


def test_publishing_imports_no_large_library(jobs: None) -> None:
    program = """
        import sys, quorate
        with quorate.Client() as client:
            client.publish("jobs", {"number": 1})
        print(*sys.modules.keys() & {"asyncio", "concurrent.futures", "google.protobuf", "grpc", "opentelemetry"})
    """
    assert output_of(program) == "\n"
