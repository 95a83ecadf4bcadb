"""Celery and Django, with their real workers, as members of a bus in a secured cluster of three nodes."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest
from framework_apps import CELERY, DJANGO, DJANGO_SETTINGS
from programs import output_of, python
from waiting import TIMEOUT, status, until

from quorate import Client
from quorate.testing import DevCluster

TASKS_PER_FAULT = 15


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevCluster]:
    directory = tmp_path_factory.mktemp("frameworks")
    key, declaration = str(directory / "member.key"), directory / "buses.toml"
    declaration.write_text('[[bus]]\nname = "celery"\n\n[[bus]]\nname = "django"\n')

    with DevCluster(3, secure=True) as cluster, pytest.MonkeyPatch.context() as patch:
        cluster.cli("apply", "--file", str(declaration))
        cluster.cli("access", "key", "create", "shop", "--role", "member", "--on", "celery.*", "--file", key)
        cluster.cli("access", "grant", "key:shop", "member", "--on", "django.*")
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


@pytest.fixture
def celery_app(cluster: DevCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write(CELERY)


@pytest.fixture
def django_project(cluster: DevCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    subprocess.run([sys.executable, "-m", "django", "startproject", "shop", "."], check=True)
    write(DJANGO | {"shop/settings.py": Path("shop/settings.py").read_text() + DJANGO_SETTINGS})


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


def check_squares_through_failovers(cluster: DevCluster, bus: str, print_results: str) -> None:
    """One process submits tasks before and after each fault. Another reads all results while the node is still down."""
    ids: list[str] = []
    with python("send.py") as sender:

        def send() -> None:
            assert sender.stdin and sender.stdout
            print(*range(len(ids), len(ids) + TASKS_PER_FAULT), sep="\n", file=sender.stdin, flush=True)
            ids.extend([sender.stdout.readline().strip() for _ in range(TASKS_PER_FAULT)])

        for fault in (cluster.kill_leader, cluster.freeze_leader):
            send()
            try:
                fault(f"{bus}.tasks")
                send()
                results = json.loads(output_of(f"ids = {ids}\n{print_results}"))
            finally:
                cluster.heal()
            assert results == [number * number for number in range(len(ids))]


@pytest.mark.usefixtures("celery_app")
def test_celery_has_every_result_after_a_killed_and_a_frozen_leader(cluster: DevCluster, admin: Client) -> None:
    with celery_worker():
        program = "import tasks; print([tasks.app.AsyncResult(id).get(interval=0.05) for id in ids])"
        check_squares_through_failovers(cluster, "celery", program)
        until(lambda: status(admin, "celery.task.celery-celery", "backlog_messages") == 0)


@pytest.mark.usefixtures("celery_app")
def test_celery_retries_delays_composes_and_rejects_tasks(admin: Client) -> None:
    program = """
        import celery, pytest, quorate
        from tasks import *

        square.apply_async([1], countdown=3600, queue="later")
        app.send_task("unregistered", queue="other")
        quorate.Client().bus("celery", "test").submit_task("celery-other", "not of Celery")
        summed = celery.chord([square.s(2), square.s(3)], total.s())()
        mended, failed = flaky.apply_async([2], queue="other"), flaky.delay(3)

        assert mended.get(interval=0.05) == 2
        with pytest.raises(OSError, match="the bank is closed"):
            failed.get(interval=0.05)
        assert summed.get(interval=0.05) == 13
        mended.forget()
        assert app.AsyncResult(mended.id).state == "PENDING"
        with pytest.raises(NotImplementedError, match="no broadcasts"):
            failed.revoke()
    """
    with celery_worker("--queues", "celery,other,later"):
        output_of(program)
        until(lambda: len(list(admin.reader("celery.failed", stop_at_end=True))) == 2)
        [(_, later)] = admin.messages.list_by_state("celery.task.celery-later")
        assert later.state == "scheduled"


@pytest.mark.usefixtures("celery_app")
def test_a_stopping_celery_worker_finishes_its_tasks_and_returns_the_others(admin: Client) -> None:
    def states() -> list[str]:
        return sorted(found.state for _, found in admin.messages.list_by_state("celery.task.celery-held"))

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


@pytest.mark.usefixtures("celery_app")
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


@pytest.mark.usefixtures("django_project")
def test_django_has_every_result_after_a_killed_and_a_frozen_leader(cluster: DevCluster) -> None:
    with django_worker("--concurrency", "2"):
        program = "from prelude import *; print([reached(square.get_result(id)).return_value for id in ids])"
        check_squares_through_failovers(cluster, "django", program)


@pytest.mark.usefixtures("django_project")
def test_a_django_result_follows_its_task() -> None:
    program = """
        from prelude import *
        import datetime, pytest
        from django.tasks.exceptions import TaskResultDoesNotExist
        from django.utils import timezone

        bus = quorate.Client().bus("django", "test")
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
    """
    with django_worker():
        output_of(program)


@pytest.mark.usefixtures("django_project")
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


@pytest.mark.usefixtures("django_project")
def test_a_django_worker_runs_only_declared_tasks(admin: Client) -> None:
    bus = admin.bus("django", "test")
    fields = {"args": [], "kwargs": {}, "queue_name": "default", "priority": 0, "run_after": None}
    with django_worker():
        paths = ("billing.tasks.undeclared", "stranger.task")
        ids = [bus.submit_task("django-default", fields | {"path": it, "enqueued_at": "2020-01-02"}) for it in paths]
        for id in ids:
            assert "isn't a function with @task" in bus.wait_for_task(id, timeout=TIMEOUT).last_error
    assert not Path("ran").exists()


@pytest.mark.usefixtures("django_project")
@pytest.mark.parametrize(
    ("setting", "option", "error"),
    [
        ("", "--queue=emails", "--queue is 'emails'; it must be one of default, reports"),
        ("OPTIONS['atempts'] = 1", "--queue=default", "has the unknown option 'atempts'"),
    ],
)
def test_a_django_worker_names_a_wrong_setting(setting: str, option: str, error: str) -> None:
    write({"shop/settings.py": Path("shop/settings.py").read_text() + setting})
    done = subprocess.run([sys.executable, "manage.py", "quorate_worker", option], capture_output=True, check=False)
    assert error in done.stderr.decode()
