"""Threads, the end of the interpreter, signals, forks, and the servers of docs/clients/python.md."""

import http.client
import json
import re
import socket
import threading
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from programs import output_of, python
from waiting import TIMEOUT, attempts, publish, status, texts, until

from quorate import Client, _process

PAGE = (Path(__file__).parents[3] / "docs/clients/python.md").read_text()
WSGI, ASGI, POOL = re.findall(r"test_processes.py runs it -->\n```python\n(.*?)```", PAGE, re.DOTALL)


def test_a_worker_thread_outlives_the_main_thread(client: Client, jobs: None) -> None:
    publish(client, 1)
    program = """
        import concurrent.futures.thread, threading, quorate
        client = quorate.Client()
        subscriber = client.subscriber("workers")
        def handle(job):
            subscriber.stop()
            print(job.attempt, client.blobs.publish("jobs", b"needs a thread too").offset)
        threading.Thread(target=lambda: threading.main_thread().join() or subscriber.run(handle)).start()
    """
    assert output_of(program) == "1 1\n"


def test_a_worker_without_threads_fails_and_charges_nothing(client: Client, jobs: None) -> None:
    def refuse(_: object) -> None:
        raise RuntimeError("can't start new thread")

    publish(client, 2)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(RuntimeError, match="needs a thread"):
        patch.setattr("threading.Thread.start", refuse)
        client.subscriber("workers").run(print)
    assert attempts(client, 2) == {0: 1, 1: 1}


def test_a_thread_whose_job_was_given_away_ends_with_the_program(client: Client, jobs: None) -> None:
    publish(client, 1)
    program = """
        import threading, quorate
        subscriber, seen = quorate.Client().subscriber("workers", shutdown_timeout=0.01), []
        subscriber.run(lambda job: seen.append(job) or subscriber.stop() or threading.Event().wait())
        print(seen[0].lease_lost)
    """
    assert output_of(program) == "True\n"


def test_the_end_of_the_program_finishes_handlers_and_flushes(client: Client, jobs: None) -> None:
    publish(client, 1)
    client.topics.create("results")
    output_of("""
        import threading, quorate
        client, began = quorate.Client(), threading.Event()
        publisher = client.publisher("results", batch_messages=5)
        def handle(job):
            began.set()
            threading.main_thread().join()
            for number in range(100):
                publisher.send(number)
        threading.Thread(target=client.subscriber("workers").run, args=[handle], daemon=True).start()
        began.wait()
    """)
    assert (len(texts(client, "results")), status(client, "workers", "backlog_messages")) == (100, 0)


def test_messages_that_end_with_their_event_loop_are_logged(jobs: None, capfd: pytest.CaptureFixture[str]) -> None:
    output_of("import asyncio, quorate; asyncio.run(quorate.AsyncClient().publisher('jobs').send(1))")
    assert "1 messages for jobs may be lost" in capfd.readouterr().err


def test_an_exit_in_a_coroutine_of_the_blocking_bus_is_a_failed_attempt(client: Client) -> None:
    output_of("""
        import sys, quorate
        async def leave(_):
            sys.exit(3)
        with quorate.Client() as client, client.bus("shop", "mailer", attempts=1) as bus:
            bus.register_task_handler("mail", leave)
            bus.start()
            bus.submit_task("mail", 1)
            next(client.reader("shop.failed"))
    """)
    assert "SystemExit(3)" in next(client.reader("shop.failed")).attributes["quorate.last_error"]


def test_the_children_of_a_handler_obey_sigterm(client: Client, jobs: None) -> None:
    publish(client, 1)
    program = """
        import multiprocessing, time, quorate
        subscriber, forks = quorate.Client().subscriber("workers"), multiprocessing.get_context("fork")
        def handle(job):
            child = forks.Process(target=time.sleep, args=[1000])
            child.start(), child.terminate(), child.join()
            with forks.Pool(2) as pool:
                print(child.exitcode, pool.map(abs, [-1]), job.ack().name)
            subscriber.stop()
        subscriber.run(handle)
    """
    assert output_of(program) == "-15 [1] DONE\n"


def test_descendants_use_clients_of_their_own_and_leave_the_parents_alone(client: Client, jobs: None) -> None:
    publish(client, 1)
    program = """
        import asyncio, os, sys, quorate
        async def in_grandchild():
            async with quorate.AsyncClient() as own:
                await own.publish("jobs", "grandchild")
        unused = quorate.Client()
        with quorate.Client() as client, client.subscriber("workers") as deliveries:
            job = next(deliveries)
            if not os.fork():
                for call in (client.topics.list, deliveries.__next__, job.ack, lambda: unused.topics.get("none")):
                    try:
                        call()
                    except RuntimeError as error:
                        print(str(error).partition("; ")[2])
                    except quorate.QuorateError as error:
                        print(error.reason)
                if not os.fork():
                    asyncio.run(in_grandchild())
                    sys.exit()
                sys.exit(os.wait()[1] != 0)
            print(os.wait()[1], next(deliveries).text, job.ack().name)
    """
    assert output_of(program) == "create a new client after the fork\n" * 3 + "TOPIC_NOT_FOUND\n0 grandchild DONE\n"


def test_a_child_does_not_keep_the_parents_connections_or_restart_its_threads(client: Client) -> None:
    program = """
        import contextlib, os, socket, quorate
        host, port = os.environ["QUORATE_SERVER"].split(":")
        def count():
            found = 0
            for number in os.listdir("/dev/fd"):
                with contextlib.suppress(OSError), socket.socket(fileno=os.dup(int(number))) as it:
                    found += it.getpeername()[1:2] == (int(port),)
            print(found, len(os.listdir("/proc/self/task")) > 1)
        with quorate.Client() as client, socket.create_connection((host, port), 100):
            client.topics.list()
            if os.fork():
                os.wait()
            count()
    """
    assert output_of(program) == "1 False\n2 True\n"


def test_a_child_collects_what_is_left_of_a_closed_client(client: Client) -> None:
    program = """
        import asyncio, gc, os, quorate
        async def leave_a_cycle():
            async with quorate.AsyncClient() as client:
                client.errors = await asyncio.gather(client.topics.get("none"), return_exceptions=True), client
        gc.disable()
        asyncio.run(leave_a_cycle())
        print(os.wait()[1] if os.fork() else gc.collect() > 0)
    """
    assert output_of(program) == "True\n0\n"


SHARED_GRPC = """
import asyncio, gc, os, threading, quorate
from quorate import _process
def refuse_a_copy():
    raise _process._SharedLibraryError("shared")
_process._is_self_contained, _process._load_copy = lambda: False, refuse_a_copy
gc.disable()
def print_poller():
    print(any("_poll_wrapper" in it.name for it in threading.enumerate()))
def blocking():
    with quorate.Client() as client:
        client.publish("jobs", "job")
        with client.subscriber("workers") as deliveries:
            next(deliveries).ack()
    print_poller()
async def aio():
    async with quorate.AsyncClient() as client:
        await client.publish("jobs", "job")
    print_poller()
def fail():
    with quorate.Client() as client:
        try:
            client.topics.get("none")
        except quorate.QuorateError as error:
            return error
def fork():
    if not os.fork():
        try:
            with quorate.Client() as client:
                print(client.topics.get("jobs").name)
        except RuntimeError as error:
            print(str(error).partition("; ")[2])
        os._exit(0)
    os.wait()
"""


@pytest.mark.parametrize(
    ("steps", "output"),
    [
        ("blocking(); fork()", "False\njobs\n"),
        ("asyncio.run(aio()); fork()", "False\njobs\n"),
        ("fail(); fork()", "jobs\n"),
        ("kept = fail(); fork()", "use the start method 'spawn'\n"),
    ],
)
def test_closing_the_last_client_stops_a_shared_grpc(client: Client, jobs: None, steps: str, output: str) -> None:
    assert output_of(SHARED_GRPC + steps) == output


# Registered before the SDK's hook, so it runs after that one.
THREADS_AT_FORK = """
import contextlib, os, pathlib
def print_threads():
    for thread in pathlib.Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):
            if "grpc" in (name := (thread / "comm").read_text()) or "event_engine" in name:
                print(name)
os.register_at_fork(before=print_threads)
"""


def test_a_fork_waits_until_a_shared_grpc_has_stopped(client: Client, jobs: None) -> None:
    code = f"{THREADS_AT_FORK}{SHARED_GRPC}print('ready'); input(); fail(); fork()"
    # The processes compete for the processors, which delays gRPC's shutdown in some of them.
    with ExitStack() as stack:
        programs = [stack.enter_context(python("-c", code)) for _ in range(12)]
        assert [it.stdout and it.stdout.readline() for it in programs] == ["ready\n"] * 12
        for program in programs:
            print(file=program.stdin, flush=True)
        assert [it.communicate(timeout=TIMEOUT)[0] for it in programs] == ["jobs\n"] * 12


class CompletionQueue:
    """Stands in for gRPC's queue, whose poller thread may outlast its shutdown."""

    __slots__ = ("ended", "wakeup")

    def __init__(self, wakeup: socket.socket) -> None:
        self.wakeup = wakeup
        self.ended = threading.Event()

    def _poll_wrapper(self) -> None:
        self.ended.wait(TIMEOUT)


def test_closing_waits_only_for_a_poller_that_grpc_has_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_process, "_RELEASE_SECONDS", TIMEOUT)
    with socket.socket() as wakeup:
        queue = CompletionQueue(wakeup)
        poller = threading.Thread(target=queue._poll_wrapper, daemon=True)
        poller.start()
        _process.collect_channels()
        assert poller.is_alive()

    threading.Timer(0.2, queue.ended.set).start()
    _process.collect_channels()
    assert not poller.is_alive()


def test_a_thread_that_starts_while_the_threads_are_listed_keeps_a_fork_waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "comm").write_text("grpc_shutdown")
    listings = iter([[tmp_path / "ended"], [tmp_path]])
    with monkeypatch.context() as patch:
        patch.setattr(Path, "iterdir", lambda _: iter(next(listings)))
        assert _process._native_threads_run()


@pytest.mark.parametrize("threads_stay", [False, True])
def test_a_fork_warns_if_the_threads_of_grpc_outlast_its_wait(
    threads_stay: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_process, "_SHUTDOWN_SECONDS", 0.01)
    monkeypatch.setattr(_process, "_may_be_stopping", True)
    monkeypatch.setattr(_process, "_has_fork_handlers", lambda: True)
    monkeypatch.setattr(_process, "_native_threads_run", lambda: threads_stay)
    _process._await_shutdown()
    # A further fork neither waits nor warns again.
    _process._await_shutdown()
    assert caplog.text.count("gRPC's threads still run after 0.01 s") == int(threads_stay)


OWN_GRPC = """
import asyncio, gc, os, time, quorate
channels, method = [], "/quorate.v1.ClusterService/GetCluster"
target = os.environ["QUORATE_SERVER"], [("grpc.enable_http_proxy", 0)]
def blocking():
    import grpc
    channels.append(grpc.insecure_channel(*target))
    channels[-1].unary_unary(method)(b"")
async def aio():
    import grpc
    channels.append(grpc.aio.insecure_channel(*target))
    await channels[-1].unary_unary(method)(b"")
def sdk(forks=False):
    with quorate.Client() as client:
        client.topics.list()
        if forks:
            os.wait() if os.fork() else os._exit(0)
def await_shutdown():
    while len(os.listdir("/proc/self/task")) > 2:
        gc.collect(), time.sleep(0.1)
"""


@pytest.mark.parametrize(
    ("parent", "child"),
    [
        ("sdk(forks=True); await_shutdown()", "blocking(); asyncio.run(aio())"),
        ("os.environ['GRPC_ENABLE_FORK_SUPPORT'] = '0'; asyncio.run(aio())", "sdk()"),
        ("import grpc; client = quorate.Client(); client.topics.list()", "sdk(); asyncio.run(aio())"),
    ],
    ids=["in the child", "in the parent", "beside an open client"],
)
def test_a_program_that_forks_also_uses_grpc_itself(client: Client, parent: str, child: str) -> None:
    assert output_of(f"{OWN_GRPC}{parent}\nif not os.fork(): {child}; os._exit(0)\nprint(os.wait()[1])") == "0\n"


def test_ctrl_c_skips_the_flush_also_with_multiprocessing(jobs: None) -> None:
    code = """if True:
        import multiprocessing.util, quorate
        async def flush(_):
            print("flushed")
        quorate.AsyncPublisher.flush = flush
        publisher = quorate.Client().publisher("jobs")
        print(publisher.publish(1).offset)
        raise KeyboardInterrupt
    """
    with python("-c", code) as program:
        assert program.communicate(timeout=TIMEOUT)[0] == "0\n"


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_process_pool_publishes(client: Client, tmp_path: Path, method: str) -> None:
    file = tmp_path / "squares.py"
    file.write_text(f"import multiprocessing; multiprocessing.set_start_method({method!r}, force=True)\n{POOL}")
    with python(str(file)) as program:
        assert program.wait(TIMEOUT) == 0
    assert sorted(texts(client, "squares")) == ["0", "1", "4", "9"]


def test_a_child_of_multiprocessing_flushes_at_its_end(client: Client, jobs: None) -> None:
    output_of("""
        import multiprocessing, quorate
        def send():
            publisher = quorate.Client().publisher("jobs", batch_messages=5)
            for number in range(100):
                publisher.send(number)
        multiprocessing.get_context("fork").Process(target=send).start()
    """)
    assert len(texts(client, "jobs")) == 100


@pytest.mark.parametrize(
    ("code", "command"),
    [(WSGI, "gunicorn --preload --workers 2 --threads 4 --bind fd://{}"), (ASGI, "uvicorn --fd {}")],
    ids=["gunicorn", "uvicorn"],
)
def test_a_web_server_publishes_and_stops(
    client: Client,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    code: str,
    command: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "XDG_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path))
    Path("shop.py").write_text(code)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        python("-m", *command.format(listener.fileno()).split(), "shop:app", pass_fds=(listener.fileno(),)) as server,
    ):
        for path in ("/a", "/b", "/c"):
            with closing(http.client.HTTPConnection("127.0.0.1", listener.getsockname()[1], TIMEOUT)) as connection:
                connection.request("GET", path)
                assert connection.getresponse().status == 204
        server.terminate()
        server.wait(TIMEOUT)
    assert texts(client, "visits") == ["/a", "/b", "/c"]
    assert "Traceback" not in capfd.readouterr().err


def test_gevent_is_refused_with_the_remedy(client: Client) -> None:
    program = """
        import gevent.monkey, quorate
        earlier = quorate.Client()
        gevent.monkey.patch_all(ssl=False)
        for call in (quorate.Client, earlier.topics.list):
            try:
                call()
            except RuntimeError as error:
                print(error)
    """
    assert output_of(program).count("--worker-class gthread") == 2


def test_a_killed_test_leaves_no_node() -> None:
    code = "import json, quorate.testing as it; own = it.DevCluster(secure=True); print(json.dumps(own.env)); input()"
    with python("-c", code) as program:
        assert program.stdout
        env = json.loads(program.stdout.readline())
    until(lambda: not Path(env["QUORATE_KEY_FILE"]).exists())
    host, port = env["QUORATE_SERVER"].split(":")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((host, port))


@pytest.mark.parametrize("repetition", range(2))
def test_the_fixture_cleans_up_after_a_half_message(client: Client, repetition: int) -> None:
    assert client.topics.list() == []
    for topic in ("checks", "orders"):
        client.topics.create(topic)
    transaction = client.transaction()
    transaction.publish("orders", repetition)
    transaction.hold(check_topic="checks")
