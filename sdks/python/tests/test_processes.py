"""Threads, the end of the interpreter, signals, forks, and the servers of docs/clients/python.md."""

import asyncio
import http.client
import json
import re
import socket
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest
from programs import output_of, python
from waiting import TIMEOUT, attempts, publish, status, texts, until

from quorate import AsyncClient, Client, QuorateError, Retention

PAGE = (Path(__file__).parents[3] / "docs/clients/python.md").read_text()
WSGI, ASGI = re.findall(r"test_processes.py runs it -->\n```python\n(.*?)```", PAGE, re.DOTALL)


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
    with pytest.MonkeyPatch.context() as patch, pytest.raises(RuntimeError, match="thread"):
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


def test_messages_that_outlast_their_event_loop_are_sent(client: Client, jobs: None) -> None:
    output_of("import asyncio, quorate; asyncio.run(quorate.AsyncClient().publisher('jobs').send(1))")
    assert texts(client, "jobs") == ["1"]


def test_the_program_ends_while_the_tasks_of_a_stopped_loop_wait_in_a_publisher(client: Client, jobs: None) -> None:
    output_of("""
        import asyncio, quorate
        async def main():
            publisher = quorate.AsyncClient().publisher("jobs", buffer_bytes=1)
            await publisher.send("queued")
            waiting = asyncio.create_task(publisher.publish("waits for the buffer"))
            await asyncio.sleep(0)
            asyncio.get_running_loop().stop()
            await waiting
        loop = asyncio.new_event_loop()
        task = loop.create_task(main())
        loop.run_forever()
    """)
    assert texts(client, "jobs")[0] == "queued"


@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("kind", ["replier", "bus"])
def test_requests_no_longer_go_to_a_handler_whose_event_loop_has_ended(client: Client, kind: str, waits: bool) -> None:
    async def answer(_: object) -> None: ...

    async def start() -> None:
        if kind == "replier":
            await aio.replier("shop.price").start(answer)
        else:
            bus = aio.bus("shop", "till")
            bus.register_request_handler("price", answer)
            await bus.start()

    async def start_without_waiting() -> None:
        """If the broker answers fast enough, `start` never yields, and the loop ends before any other task has run."""
        starting = start()
        with suppress(StopIteration):
            until(lambda: starting.send(None) is None)

    def is_refused() -> bool:
        with pytest.raises(QuorateError) as raised:
            client.request("shop.price", 1, timeout=1)
        return raised.value.reason == "NO_REPLIER"

    aio = AsyncClient()
    asyncio.run(start() if waits else start_without_waiting())
    until(is_refused)
    asyncio.run(aio.close())


@pytest.mark.parametrize("first_step", ["pass", "await asyncio.sleep(0)"])
def test_an_exit_in_a_coroutine_ends_the_program(
    client: Client, jobs: None, capfd: pytest.CaptureFixture[str], first_step: str
) -> None:
    publish(client, 20)
    program = f"""
        import asyncio, sys, quorate
        async def handle(job):
            {first_step}
            sys.exit(3)
        async def main():
            async with quorate.AsyncClient() as client:
                await client.subscriber("workers", shutdown_timeout=3_600).run(handle)
        try:
            asyncio.run(main())
        except SystemExit as exit:
            print(exit.code)
    """
    assert output_of(program) == "3\n"
    assert "never retrieved" not in capfd.readouterr().err
    assert status(client, "workers", "backlog_messages") == 20


@pytest.mark.parametrize("call", ["list(subscriber)", "client.publish('full', 'last', timeout=2)"])
def test_a_signal_handler_can_close_the_client_whose_call_it_interrupts(client: Client, jobs: None, call: str) -> None:
    client.topics.create("full", queue=True, retention=Retention(messages=5))
    client.subscriptions.create("idle", "full")
    program = f"""
        import contextlib, signal, quorate
        client = quorate.Client()
        subscriber = client.subscriber("workers")
        subscriber.start()
        with contextlib.suppress(quorate.QuorateError):
            while True:
                client.publish("full", "first", timeout=1)
        signal.signal(signal.SIGALRM, lambda *_: print(client.close()))
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        with contextlib.suppress(quorate.QuorateError):
            {call}
    """
    assert output_of(program) == "None\n"


def test_an_exception_without_a_text_does_not_stop_the_worker(client: Client, jobs: None) -> None:
    publish(client, 1)
    program = """
        import quorate
        class BrokenError(Exception):
            def __str__(self):
                return self.missing
        subscriber = quorate.Client().subscriber("workers")
        def handle(job):
            if job.attempt == 1:
                raise BrokenError
            print(job.last_error)
            subscriber.stop()
        subscriber.run(handle)
    """
    assert output_of(program) == "BrokenError\n"


LOSS = """
import asyncio, atexit, multiprocessing, sys
atexit.register(print, "other handlers have run")
import quorate
client = quorate.Client()
def lose():
    return client.publisher("jobs").send({})
def lose_and_forget():
    lose()
    next(iter(quorate._publisher._sending))._core.flush_at_exit().wait()
    client.publisher("other")  # A new publisher makes the SDK forget the idle ones.
async def lose_on_loop():
    await quorate.AsyncClient().publisher("jobs").send({})
def status_of_child(work):
    child = multiprocessing.get_context("fork").Process(target=work)
    child.start()
    child.join()
    return child.exitcode
"""


@pytest.mark.parametrize(
    ("ending", "code"),
    [
        ("lose()", 1),
        ("asyncio.run(lose_on_loop())", 1),
        ("lose_and_forget()", 1),
        ("lose().exception()", 0),
        ("sys.exit(10 + status_of_child(lose))", 11),
        ("future = lose(); code = status_of_child(int); future.exception(); sys.exit(10 + code)", 10),
    ],
)
def test_a_loss_that_nobody_has_seen_fails_its_process(client: Client, ending: str, code: int) -> None:
    client.topics.create("jobs")
    client.schemas.put("number", "json", {"type": "integer"})
    client.schemas.set_for_topic("jobs", "number")
    ended = subprocess.run(
        [sys.executable, "-c", LOSS + ending], capture_output=True, text=True, timeout=TIMEOUT, check=False
    )
    client.schemas.delete("number", force=True)
    assert (ended.returncode, ended.stdout) == (code, "other handlers have run\n"), ended.stderr
    assert ("has failed to store messages: SCHEMA_VIOLATION" in ended.stderr) == (code % 10 == 1)


def test_the_interpreter_exits_while_threads_wait_in_calls(jobs: None, capfd: pytest.CaptureFixture[str]) -> None:
    output_of("""
        import threading, quorate
        client = quorate.Client()
        def publish():
            while True:
                client.publish("jobs", 1)
        for work in (publish, lambda: list(client.reader("jobs")), lambda: client.subscriber("workers").run(id)):
            threading.Thread(target=work, daemon=True).start()
        next(client.reader("jobs"))
    """)
    assert "panicked" not in capfd.readouterr().err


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
    assert "SystemExit: 3" in next(client.reader("shop.failed")).attributes["quorate.last_error"]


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


def test_descendants_use_an_inherited_client_and_leave_the_parent_alone(client: Client, jobs: None) -> None:
    publish(client, 1)
    program = """
        import asyncio, os, sys, quorate
        async def in_grandchild():
            await aio.publish("jobs", "grandchild")
        aio = quorate.AsyncClient()
        asyncio.run(aio.topics.list())
        with quorate.Client() as client, client.subscriber("workers") as deliveries:
            job = next(deliveries)
            client.publish("jobs", "parent")
            if not os.fork():
                client.publish("jobs", "child")
                if not os.fork():
                    asyncio.run(in_grandchild())
                    sys.exit()
                sys.exit(os.wait()[1] != 0)
            print(os.wait()[1], *(next(deliveries).text for _ in range(3)), job.ack().name)
    """
    assert output_of(program) == "0 parent child grandchild DONE\n"


def test_children_choose_their_own_ids_even_if_another_thread_connects(client: Client, jobs: None) -> None:
    output_of("""
        import os, threading, quorate
        client = quorate.Client()
        client.topics.list()
        for number in range(3):
            if not os.fork():
                thread = threading.Thread(target=client.topics.list)
                thread.start(), thread.join()
                with client.transaction() as transaction:
                    transaction.publish("jobs", number)
                os._exit(0)
            os.wait()
    """)
    assert texts(client, "jobs") == ["0", "1", "2"]


def test_children_of_a_busy_parent_store_their_own_messages_once(client: Client, jobs: None) -> None:
    client.topics.create("noise")
    output_of("""
        import os, sys, threading, quorate
        client, done = quorate.Client(), threading.Event()
        publisher = client.publisher("jobs")
        def make_noise():
            while not done.is_set():
                client.publish("noise", 1)
        threads = [threading.Thread(target=make_noise) for _ in range(3)]
        for thread in threads:
            thread.start()
        for number in range(20):
            publisher.send(f"parent {number}")
            if not os.fork():
                publisher.send(f"child {number}")
                with client.transaction() as transaction:
                    transaction.publish("jobs", f"transaction {number}")
                sys.exit()
        statuses = [os.wait()[1] for _ in range(20)]
        done.set()
        sys.exit(any(statuses))
    """)
    expected = [f"{sender} {number}" for sender in ("parent", "child", "transaction") for number in range(20)]
    assert sorted(texts(client, "jobs")) == sorted(expected)


def test_a_client_survives_a_fork_without_pythons_hooks(client: Client, jobs: None) -> None:
    """uWSGI forks in this way."""
    output_of("""
        import ctypes, os, sys, quorate
        client = quorate.Client()
        client.topics.get("jobs")
        if not ctypes.PyDLL(None).fork():
            client.publish("jobs", "child")
            os._exit(0)
        sys.exit(os.wait()[1] != 0)
    """)
    assert texts(client, "jobs") == ["child"]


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


@pytest.mark.parametrize("fork_support", ["0", "1"])
def test_a_program_that_forks_also_uses_googles_grpc(client: Client, jobs: None, fork_support: str) -> None:
    program = f"""
        import os
        os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "{fork_support}"
        import grpc, quorate
        channel = grpc.insecure_channel(os.environ["QUORATE_SERVER"], [("grpc.enable_http_proxy", 0)])
        get_cluster, client = channel.unary_unary("/quorate.v1.ClusterService/GetCluster"), quorate.Client()
        get_cluster(b""), client.publish("jobs", "before")
        if not os.fork():
            client.publish("jobs", "child")
            os._exit(0)
        print(os.wait()[1])
        get_cluster(b""), client.publish("jobs", "after")
    """
    assert output_of(program) == "0\n"
    assert texts(client, "jobs") == ["before", "child", "after"]


CELERY = """
import celery, quorate
client = quorate.Client()
client.topics.get("jobs")
folders = dict.fromkeys(["data_folder_in", "data_folder_out", "control_folder"], ".")
app = celery.Celery(broker="filesystem://", broker_transport_options=folders)

@app.task(name="square")
def square(number):
    client.publish("jobs", number * number)

for number in range(4):
    square.delay(number)
app.worker_main(["worker", "--pool", "prefork", "--concurrency", "2", "--max-tasks-per-child", "1"])
"""


def test_celerys_prefork_pool_publishes(
    client: Client, jobs: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with python("-c", CELERY) as worker:
        until(lambda: worker.poll() is not None or len(texts(client, "jobs")) == 4)
        worker.terminate()
        assert worker.wait(TIMEOUT) == 0
    assert sorted(texts(client, "jobs")) == ["0", "1", "4", "9"]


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


POOL = """
import quorate
client = quorate.Client()
client.topics.create("squares", if_missing=True)
def square(number):
    client.publish("squares", number * number)
if __name__ == "__main__":
    with multiprocessing.Pool(2) as pool:
        pool.map(square, range(4))
"""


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
        publisher = quorate.Client().publisher("jobs", batch_messages=5)
        def send():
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


@pytest.mark.parametrize(
    ("module", "patch"), [("gevent.monkey", "patch_all(ssl=False)"), ("eventlet", "monkey_patch(thread=True)")]
)
def test_green_threads_are_refused_with_the_remedy(module: str, patch: str) -> None:
    program = f"""
        import {module}, quorate
        {module}.{patch}
        try:
            quorate.Client()
        except RuntimeError as error:
            print(error)
    """
    assert "--worker-class gthread" in output_of(program)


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
