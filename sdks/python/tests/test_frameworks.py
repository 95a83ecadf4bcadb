"""Celery and Django, with their real workers, as members of a bus in a secured cluster of three nodes."""

import json
import subprocess
import textwrap
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest
from framework_apps import CELERY, DJANGO, DJANGO_TRACING, SENDER
from programs import output_of, python
from waiting import TIMEOUT, status, until

from quorate import Client
from quorate.testing import DevCluster

TASKS_PER_FAULT = 15


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevCluster]:
    directory = tmp_path_factory.mktemp("frameworks")
    key, declaration = str(directory / "member.key"), directory / "buses.toml"
    declaration.write_text('[[bus]]\nname = "shop"\n')

    with DevCluster(3, secure=True) as cluster, pytest.MonkeyPatch.context() as patch:
        cluster.cli("apply", "--file", str(declaration))
        cluster.cli("access", "key", "create", "shop", "--role", "member", "--on", "shop.*", "--file", key)
        for name, value in (cluster.env | {"QUORATE_KEY_FILE": key}).items():
            patch.setenv(name, value)
        yield cluster


@pytest.fixture
def admin(cluster: DevCluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)


@pytest.fixture(autouse=True)
def project(cluster: DevCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write(CELERY | DJANGO)


def celery_worker(*options: str) -> AbstractContextManager[subprocess.Popen[str]]:
    return python("-m", "celery", "--quiet", "--app", "tasks", "worker", "--concurrency", "2", *options)


@contextmanager
def django_worker(*options: str) -> Iterator[None]:
    with python("manage.py", "quorate_worker", *options) as worker:
        assert worker.stdout
        assert worker.stdout.readline().startswith("Running")
        yield
        worker.terminate()
        assert worker.wait(TIMEOUT) == 0


def test_both_have_every_result_after_a_killed_and_a_frozen_leader(cluster: DevCluster, admin: Client) -> None:
    """One process submits tasks before and after each fault. Another reads all results while the node is still down."""
    print_results = """
        import tasks
        from prelude import *

        of_celery = [tasks.app.AsyncResult(id).get(interval=0.05) for id, _ in ids]
        print([of_celery, [reached(square.get_result(id)).return_value for _, id in ids]])
    """
    ids: list[list[str]] = []
    with celery_worker(), python("-c", SENDER) as sender, django_worker("--concurrency", "2"):

        def send() -> None:
            assert sender.stdin and sender.stdout
            print(*range(len(ids), len(ids) + TASKS_PER_FAULT), sep="\n", file=sender.stdin, flush=True)
            ids.extend([sender.stdout.readline().split() for _ in range(TASKS_PER_FAULT)])

        for fault in (cluster.kill_leader, cluster.freeze_leader):
            send()
            try:
                fault("shop.tasks")
                send()
                results = json.loads(output_of(f"ids = {ids}\n{textwrap.dedent(print_results)}"))
            finally:
                cluster.heal()
            assert results == [[number * number for number in range(len(ids))]] * 2
        until(lambda: status(admin, "shop.task.celery-celery", "backlog_messages") == 0)


def test_celery_routes_retries_delays_composes_and_rejects_tasks(admin: Client) -> None:
    program = """
        import celery, pytest, quorate
        from tasks import *

        square.apply_async([1], countdown=3600, queue="later")
        app.send_task("unregistered", queue="other")
        quorate.Client().bus("shop", "test").submit_task("celery-other", "not of Celery")
        summed = celery.chord([square.s(2), square.s(3)], total.s())()
        mended, failed = flaky.delay(2), flaky.apply_async([3], queue="celery", exchange="", routing_key="celery")
        with pytest.raises(celery.exceptions.QueueNotFound, match="refund.card"):
            flaky.apply_async([0], routing_key="refund.card")

        assert mended.get(interval=0.05) == 2
        with pytest.raises(OSError, match="the bank is closed"):
            failed.get(interval=0.05)
        assert summed.get(interval=0.05) == 13
        mended.forget()
        assert app.AsyncResult(mended.id).state == "PENDING"
        with pytest.raises(NotImplementedError, match="no broadcasts"):
            failed.revoke()
    """

    def dead_letters() -> list[str]:
        return [message.attributes["task"] for message in admin.reader("shop.failed", stop_at_end=True)]

    with celery_worker("--queues", "celery,other,later"):
        output_of(program)
        until(lambda: dead_letters().count("celery-other") == 2)
        assert [name for name in dead_letters() if name.startswith("celery-")] == ["celery-other"] * 2
        [(_, later)] = admin.messages.list_by_state("shop.task.celery-later")
        assert later.state == "scheduled"


def test_a_stopping_celery_worker_finishes_its_tasks_and_returns_the_others(admin: Client) -> None:
    def states() -> list[str]:
        return sorted(found.state for _, found in admin.messages.list_by_state("shop.task.celery-held"))

    output_of("import tasks\nfor name in 'abcdef': tasks.held.apply_async([name], queue='held')")
    with celery_worker("--queues", "held", "--prefetch-multiplier", "2") as worker:
        until(lambda: len(list(Path().glob("*.started"))) == 2 and states().count("running") == 4)
        worker.terminate()
        assert worker.stdout
        assert any("Warm shutdown" in line for line in worker.stdout)
        Path("go").touch()
        assert worker.wait(TIMEOUT) == 0

    finished = len(list(Path().glob("*.started")))
    assert states() == ["done"] * finished + ["waiting"] * (6 - finished)


def test_celery_creates_a_store_with_its_expiry(
    cluster: DevCluster, admin: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORATE_KEY_FILE", str(cluster.key_file))
    monkeypatch.setenv("CELERY_RESULT_BACKEND", "quorate.celery:Backend+quorate://fresh")
    program = """
        from tasks import app

        assert app.AsyncResult("a").state == "PENDING"
        app.backend.mark_as_done("a", 7)
        assert app.AsyncResult("a").get() == 7
    """
    output_of(program)
    assert admin.topics.get("fresh.results").retention.age.seconds == 7200


def test_a_django_result_follows_its_task_and_only_declared_tasks_run() -> None:
    program = """
        from prelude import *
        import datetime, pytest
        from django.tasks.exceptions import TaskResultDoesNotExist
        from django.utils import timezone

        bus = quorate.Client().bus("shop", "test")
        tomorrow = timezone.now() + datetime.timedelta(days=1)
        later = square.get_result(square.using(run_after=tomorrow, priority=5).enqueue(3).id)
        assert (later.status, later.args, later.task.run_after, later.task.priority) == ("READY", [3], tomorrow, 5)

        running = reached(held.enqueue(), "RUNNING")
        assert running.finished_at is None
        open("go", "w").close()
        assert reached(running).return_value is None
        assert running.enqueued_at <= running.started_at <= running.finished_at

        mended = reached(flaky.enqueue(failures=1))
        assert (mended.return_value, mended.attempts, len(mended.errors)) == ([2, mended.id], 2, 1)
        assert sorted(open(mended.id + ".signals").read().split()) == ["READY", "RUNNING", "RUNNING", "SUCCESSFUL"]

        failed = reached(flaky.enqueue(failures=3))
        assert (failed.status, [error.exception_class for error in failed.errors]) == ("FAILED", [OSError] * 3)
        assert "in flaky" in failed.errors[0].traceback
        assert open(failed.id + ".signals").read().count("FAILED") == 1
        for hopeless in (refuse, unwritable):
            assert [error.exception_class for error in reached(hopeless.enqueue()).errors] == [quorate.PermanentError]

        assert bus.cancel_task(later.id)
        assert [error.exception_class for error in reached(later).errors] == [quorate.TaskError]
        for id in ("", "nothing", "../a", bus.submit_task("other", 1)):
            with pytest.raises(TaskResultDoesNotExist):
                square.get_result(id)

        fields = {"args": [], "kwargs": {}, "queue_name": "default", "priority": 0, "run_after": None}
        for path in ("billing.tasks.undeclared", "stranger.task"):
            id = bus.submit_task("django-default", fields | {"path": path, "enqueued_at": "2020-01-02"})
            assert "isn't a function with @task" in bus.wait_for_task(id).last_error
        print(failed.id)
    """
    write({"shop/settings.py": DJANGO["shop/settings.py"] + DJANGO_TRACING})
    with django_worker():
        failed = output_of(program).strip()
    assert not Path("ran").exists()
    assert f"task billing.tasks.flaky failed: message {failed}, attempt 3, the last" in Path("log").read_text()
    assert {"send billing.tasks.flaky", "process billing.tasks.flaky"} <= {*Path("spans").read_text().splitlines()}


def test_a_django_worker_keeps_to_queues_and_priorities_and_closes_connections() -> None:
    enqueue = """
        from prelude import *
        from django.core.management import call_command

        call_command("migrate", run_syncdb=True, verbosity=0)
        print([write.using(priority=priority).enqueue(priority).id for priority in (-1, 0, 100, 1)])
    """
    ids = output_of(enqueue).strip()
    program = f"""
        from prelude import *

        other = square.enqueue(2)
        assert [reached(write.get_result(id)).return_value for id in {ids}] == [4, 3, 1, 2]
        assert [reached(finds_a_connection.enqueue()).return_value for _ in range(2)] == [False, False]
        assert square.get_result(other.id).status == "READY"
    """
    with django_worker("--queue", "reports", "--concurrency", "1"):
        output_of(program)


def test_a_django_worker_names_a_wrong_setting() -> None:
    program = """
        from prelude import *
        import pytest
        from django.core.management import CommandError, call_command
        from django.core.exceptions import ImproperlyConfigured
        from django.test import override_settings

        with pytest.raises(CommandError, match="--queue is 'emails'; it must be one of default, reports"):
            call_command("quorate_worker", "--queue=emails")
        wrong = {"default": {"BACKEND": "quorate.django.Backend", "OPTIONS": {"bus": "shop", "atempts": 1}}}
        with override_settings(TASKS=wrong), pytest.raises(ImproperlyConfigured, match="unknown option 'atempts'"):
            call_command("quorate_worker")
    """
    output_of(program)
