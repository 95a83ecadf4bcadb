"""The worker contract: tasks, sagas, batches, readers and snapshots."""

from dataclasses import replace

from case import Case, until_ok
from case_group import CaseGroup
from programs import TIMEOUT, Program
from quorate import Step

steady, closed = CaseGroup(), CaseGroup(secure=True)


def submit(case: Case, caller: Program, data: str) -> str:
    """Submits a task, and returns the line that its first attempt prints."""
    outcome, message_id = caller.ask(f"submit {case.name} {data}").split()
    assert outcome == "ok", message_id
    return f"{data} 1 {message_id}"


def unfinished_tasks(case: Case) -> int | None:
    return replace(case, name=f"{case.name}.task.job").count("backlog_messages")


def finished_tasks(case: Case, server: Program) -> list[str]:
    """Stops a server once no task is left, and returns the lines of its tasks."""
    server.until(lambda: unfinished_tasks(case) == 0)
    return sorted(line for line in server.stop() if line != "ready")


@steady.case
def test_a_task_is_delivered_after_its_subscription_was_deleted(case: Case) -> None:
    caller = case.caller()
    for data in ("before", "after"):
        task = submit(case, caller, data)
        assert finished_tasks(case, case.serve()) == [task]
        case.client.subscriptions.delete(f"{case.name}.task.job")


@steady.case
def test_a_running_worker_repeats_no_finished_task_after_a_deletion(case: Case) -> None:
    caller, server = case.caller(), case.serve()
    first = submit(case, caller, "a")
    # A handler prints its line before the task is acknowledged, and only then is the task finished.
    server.until(lambda: first in server.lines and unfinished_tasks(case) == 0)
    case.client.subscriptions.delete(f"{case.name}.task.job")
    second = submit(case, caller, "b")
    # Only the worker creates the subscription again.
    server.until(lambda: second in server.lines)
    assert finished_tasks(case, server) == [first, second]


@steady.case
def test_the_deletion_of_a_subscription_cancels_no_waiting_task(case: Case) -> None:
    waiting = submit(case, case.caller(), "a")
    case.client.subscriptions.delete(f"{case.name}.task.job")
    assert finished_tasks(case, case.serve()) == [waiting]


@steady.case
def test_a_task_with_a_deduplication_id_is_stored_once(case: Case) -> None:
    caller = case.caller()
    task = submit(case, caller, "a")
    assert submit(case, caller, "a") == task
    assert finished_tasks(case, case.serve()) == [task]


@steady.case
def test_a_permanent_error_is_not_retried(case: Case) -> None:
    task = submit(case, case.caller(), "reject")
    assert finished_tasks(case, case.serve()) == [task]
    assert case.first_dead_letter() == '"reject"'


@steady.case
def test_a_permanent_error_ends_an_action_but_no_compensation(case: Case) -> None:
    case.serve()
    bus = case.client.bus(case.name, "test")
    saga = bus.create_saga("order", [Step("step", undo="step", attempts=2)])
    for data, error, attempts in [("fail", "failed", 2), ("reject", "rejected", 1)]:
        ended = bus.execute_saga(saga, data, data, timeout=TIMEOUT)
        assert ended.status == "compensated"
        assert ended.failure and error in ended.failure.error
        state = case.client.streams(f"{case.name}.sagas").read(data)[0][-1].json()
        assert (state["failures"], state["compensations"]) == ({"do:step": attempts, "undo:step": 1}, 1), state


@steady.case
def test_a_resumed_reader_misses_no_new_partition(case: Case) -> None:
    case.client.topics.create(case.name)
    case.publish(["read", "unread"])
    case.client.topics.update(case.name, partitions=2)
    for data in ("a", "b"):
        case.client.publish(case.name, data, partition=1)
    assert case.caller().ask(f"resume {case.name} 1") == "ok 3"


@steady.case
def test_a_checked_snapshot_that_would_load_differently_is_refused(case: Case) -> None:
    case.create_queue()
    caller = case.caller()
    assert caller.ask(f"append {case.name} a") == "ok"
    assert caller.ask(f"snapshot {case.name} 0") == "ok"
    assert caller.ask(f"snapshot {case.name} 120").startswith("error")
    assert len(case.client.streams(f"{case.name}.snapshots").read("key")[0]) == 1


def key_with(case: Case, name: str, **patterns: str) -> dict[str, str]:
    """Returns the environment of a program with a new key, which has each role on its pattern."""
    name, file = f"{case.name}-{name}", str(case.directory / name)
    case.cluster.cli("access", "key", "create", name, "--file", file)
    for role, pattern in patterns.items():
        case.cluster.cli("access", "grant", f"key:{name}", role, "--on", pattern)
    return {"QUORATE_KEY_FILE": file}


@closed.case
def test_a_batch_needs_only_the_role_subscriber(case: Case) -> None:
    case.client.topics.create(f"{case.name}.rows")
    case.client.subscriptions.create(case.name, f"{case.name}.rows")
    case.client.publish(f"{case.name}.rows", "a")
    assert case.caller(**key_with(case, "worker", subscriber=case.name)).ask(f"fetch {case.name} 10") == "ok 1"
    assert case.count("acknowledged_total") == 1


@closed.case
def test_an_existing_bus_needs_no_owner(case: Case) -> None:
    owner, bus = case.caller(), f"{case.name}.*"
    case.serve().stop()
    assert owner.ask(f"start {case.name} a") == "ok"
    caller = case.caller(**key_with(case, "sender", publisher=bus, subscriber=f"{case.name}.task.job"))
    tasks = [submit(case, caller, data) for data in ("a", "reject")]
    server = case.serve(**key_with(case, "worker", publisher=bus, subscriber=bus))
    until_ok(caller, f"request {case.name} a")
    server.until(lambda: case.client.bus(case.name, "test").get_saga("a").status == "completed")
    assert finished_tasks(case, server) == tasks
