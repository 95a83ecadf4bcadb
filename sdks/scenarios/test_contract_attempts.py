"""The worker contract: which messages are charged an attempt."""

import random
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

from case import Case
from case_group import CaseGroup, Steps
from quorate.testing import DevCluster

# Long enough for a busy machine to extend a lease in time.
ACK_DEADLINE = 5
# The default of the isolation timeout.
ISOLATION_SECONDS = 30


@contextmanager
def frozen_beyond_the_ack_deadline(cluster: DevCluster) -> Iterator[None]:
    cluster.cli("dev", "pause", "all")
    time.sleep(ACK_DEADLINE + 1)
    yield
    cluster.cli("dev", "resume", "all")


# A single node has no elections, which would repeat messages.
steady, slow = CaseGroup(), CaseGroup(fault=frozen_beyond_the_ack_deadline)
stalled = CaseGroup(mostly_waits=True)


@stalled.case
def test_a_paused_reader_costs_no_attempt(case: Case) -> None:
    case.create_queue()
    history = case.client.topics.create(f"{case.name}.history").name
    # More than a connection buffers. A node closes a connection whose stream isn't read for 30 s.
    with case.client.publisher(history) as publisher:
        for _ in range(80):
            publisher.send(random.randbytes(500_000))
    case.publish([f"stall:{history}"])
    assert case.drain(case.work(8)) == [f"stall:{history} 1"]
    assert case.count("redelivered_total") == 0


@steady.case
def test_waiting_in_the_prefetch_costs_no_attempt(case: Case) -> None:
    case.create_queue(ack_deadline=ACK_DEADLINE)
    # Together, the jobs outlast the time limit and an ack deadline.
    case.publish(["sleep:500"] * 22)
    assert case.drain(case.work(1, 4)) == ["sleep:500 1"] * 22


@steady.case
def test_a_lowered_ack_deadline_costs_no_attempt(case: Case) -> None:
    case.create_queue(ack_deadline=3600)
    worker, job = case.work(8), f"sleep:{(ACK_DEADLINE + 1) * 1000}"
    worker.until(lambda: case.count("consumer_count"))
    case.client.subscriptions.update(case.name, ack_deadline=ACK_DEADLINE)
    case.publish([job])
    assert case.drain(worker) == [f"{job} 1"]
    assert case.count("redelivered_total") == 0


@steady.case
def test_a_shutdown_costs_no_attempt(case: Case) -> None:
    case.create_queue()
    case.publish([case.gated, "a", "b"])
    stopped = case.work(1)
    stopped.until(lambda: stopped.lines and case.count("in_flight_messages") == 3)
    stopped.process.terminate()
    successor = case.work(1)
    successor.wait_for_lines(2)
    case.open_gate()
    assert stopped.finish() == [f"{case.gated} 1"]
    assert sorted(case.drain(successor)) == ["a 1", "b 1"]


@steady.case
def test_last_retries_after_ordinary_errors_run_together(case: Case) -> None:
    case.create_queue(attempts=2)
    case.publish([case.gated] * 4)
    fail_once(case, 4)
    worker = case.work(8)
    worker.wait_for_lines(1)
    began = time.monotonic()
    worker.wait_for_lines(4)
    assert time.monotonic() - began < ISOLATION_SECONDS
    case.open_gate()
    assert case.drain(worker) == [f"{case.gated} 2"] * 4


@steady.case
def test_a_crash_charges_a_neighbour_at_most_once(case: Case) -> None:
    case.create_queue(attempts=3)
    handled = [line.split() for line in crash_until_drained(case)]
    assert max(int(attempt) for data, attempt in handled if data != "crash") <= 2


@steady.case
def test_a_crash_never_takes_a_neighbours_last_attempt(case: Case) -> None:
    case.create_queue(attempts=1)
    crash_until_drained(case)


@steady.case
def test_a_crash_never_takes_a_neighbours_last_retry(case: Case) -> None:
    case.create_queue(attempts=2)
    crash_until_drained(case, after_an_error=True)


def fail_once(case: Case, count: int) -> None:
    """Fails the first attempts of the subscription's messages with an error text."""
    with case.client.subscriber(case.name) as subscriber:
        jobs = [next(subscriber) for _ in range(count)]
        # A stopped subscriber releases the retries without an attempt.
        subscriber.stop()
        for job in jobs:
            job.nack("failed")


def crash_until_drained(case: Case, *, after_an_error: bool = False) -> list[str]:
    """Restarts a worker that one job kills, checks that only this job is a dead letter, and returns all output."""
    good, lines = [f"sleep:{milliseconds}" for milliseconds in range(50, 70)], list[str]()
    case.publish([*good[:10], "crash", *good[10:]])
    if after_an_error:
        fail_once(case, len(good) + 1)

    def run_worker() -> None:
        worker = case.work(8)
        worker.until(lambda: worker.process.poll() == -signal.SIGKILL or case.count("backlog_messages") == 0)
        lines.extend(worker.kill())

    for _ in range(len(good) + 3):
        if case.count("backlog_messages") != 0:
            run_worker()
    assert (case.count("backlog_messages"), case.count("acknowledged_total")) == (0, len(good)), lines
    assert case.first_dead_letter() == "crash"
    return lines


@slow.case
def test_a_slow_broker_costs_waiting_messages_no_attempt(case: Case) -> Steps:
    case.create_queue(ack_deadline=ACK_DEADLINE)
    case.publish([case.gated, "a", "b"])
    worker = case.work(1)
    worker.until(lambda: worker.lines and case.count("in_flight_messages") == 3)
    yield
    yield
    # Once a later message has been delivered, the broker has dealt with the old leases.
    case.publish(["c"])
    worker.until(lambda: case.count("in_flight_messages") == 4)
    case.open_gate()
    assert {line for line in case.drain(worker) if not line.startswith(case.gated)} == {"a 1", "b 1", "c 1"}
