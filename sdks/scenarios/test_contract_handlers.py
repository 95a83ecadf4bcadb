"""The worker contract: handlers that outlast their leases."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

from case import Case
from case_group import CaseGroup, Steps
from programs import TIMEOUT, Program
from quorate.testing import DevCluster

# Long enough for a busy machine to extend a lease in time.
ACK_DEADLINE = 5


@contextmanager
def crash(cluster: DevCluster) -> Iterator[None]:
    """Ends all leases, which a planned change of leader doesn't."""
    cluster.cli("dev", "kill", "all")
    cluster.cli("dev", "restart", "all")
    yield


steady, crashing = CaseGroup(), CaseGroup(fault=crash)


@crashing.case
def test_a_message_never_runs_twice_at_once(case: Case) -> Steps:
    case.create_queue()
    case.publish([case.gated], key="ann")
    worker = case.work(8)
    worker.wait_for_lines(1)
    yield
    worker.until(lambda: case.count("in_flight_messages") == 1)
    # This message arrives after the redelivery.
    case.publish(["later"])
    worker.until(lambda: any(line.startswith("later") for line in worker.lines))
    case.open_gate()
    assert "overlap" not in case.drain(worker)


@steady.case
def test_a_hung_handler_is_reported_and_leaves_the_worker_usable(case: Case) -> None:
    case.create_queue(attempts=2, ack_deadline=2)
    case.publish([case.gated], key="ann")
    worker = case.work(1, 1)
    worker.until(lambda: worker.log and case.count("dead_lettered_total"))
    case.publish(["a"])
    worker.until(lambda: "a 1" in worker.lines)
    assert "overlap" not in worker.kill()


@steady.case
def test_a_hung_handler_keeps_its_ordering_key(case: Case) -> None:
    case.create_queue(attempts=2, ack_deadline=2)
    case.publish([case.gated], key="ann")
    worker = case.work(8, 1)
    worker.until(lambda: case.count("dead_lettered_total") and case.count("backlog_messages") == 0)
    case.publish(["next"], key="ann")
    case.publish(["other"], key="bob")
    worker.until(lambda: "other 1" in worker.lines and case.count("acknowledged_total"))
    case.open_gate()
    handled = [line.split()[0] for line in case.drain(worker)]
    assert "next" in handled and "overlap" not in handled


@steady.case
def test_a_frozen_worker_starts_no_stale_prefetched_message(case: Case) -> None:
    case.create_queue(ack_deadline=ACK_DEADLINE)
    jobs = [case.gated, "add", "remove"]
    case.publish(jobs, key="ann")
    frozen = case.work(1)
    frozen.until(lambda: frozen.lines and case.count("in_flight_messages") == len(jobs))
    freeze(frozen)
    case.open_gate()
    check_takeover(case, frozen, jobs)
    assert case.drain(frozen) == [f"{case.gated} 1", "later 1"]


@steady.case
def test_a_frozen_worker_starts_no_stale_message_from_its_socket(case: Case) -> None:
    case.create_queue(ack_deadline=ACK_DEADLINE)
    frozen, jobs = case.work(1), ["add", "remove"]
    frozen.until(lambda: case.count("consumer_count"))
    freeze(frozen)
    case.publish(jobs, key="ann")
    check_takeover(case, frozen, jobs)
    assert case.drain(frozen) == ["later 1"]


def freeze(worker: Program) -> None:
    worker.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, worker.process.pid, os.WSTOPPED)


def check_takeover(case: Case, frozen: Program, jobs: list[str]) -> None:
    """Has a second worker finish a key's jobs, and then the frozen worker handle a later one of that key."""
    assert [line.split()[0] for line in case.drain(case.work(1))] == jobs
    frozen.process.send_signal(signal.SIGCONT)
    case.publish(["later"], key="ann")


@steady.case
def test_a_failed_attempt_is_logged(case: Case) -> None:
    case.create_queue(attempts=1)
    case.publish(["fail"])
    worker = case.work(1)
    worker.until(lambda: any("failed" in line for line in worker.log))


@steady.case
def test_a_worker_that_cannot_continue_returns_the_error(case: Case) -> None:
    case.create_queue()
    worker = case.work(1)
    worker.until(lambda: case.count("consumer_count"))
    case.client.subscriptions.delete(case.name)
    assert worker.process.wait(TIMEOUT) != 0
    worker.kill()
    assert worker.log
