"""The handler loop of `subscriber.run`: slots, ordering keys, time limits, and redeliveries of running messages."""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from . import v1
from ._consumer import END_SECONDS, Consumer
from ._credentials import log
from ._delivery import ERROR_BYTES_MAX, AsyncDelivery
from ._envelope import Opener
from ._errors import PermanentError, QuorateError, check_range, describe
from ._handler import TIME_LIMIT, waits_for_thread
from ._subscribe_stream import Lease
from ._threads import NoThreadError
from ._tracing import process_span
from ._waiting import Tasks, is_cancelling

# How long a cancelled handler may take to end before it counts as hung.
_HUNG_SECONDS = 1
# How many coroutines that have outlasted `extend_for` run without a slot. Further ones keep theirs, as threads do.
_FREED_SLOTS_MAX = 1_000
# How long a slot waits for the node to confirm a report. A partition without a leader confirms nothing.
_CONFIRMATION_SECONDS = 5
# The isolation timeout of a program that sets none.
_ISOLATION_SECONDS = 30


@dataclass(frozen=True)
class WorkerLimits:
    concurrency: int
    timeout: float | None = None
    spare_slots: int = 0
    isolation_timeout: float | None = None

    def __post_init__(self) -> None:
        check_range("concurrency", self.concurrency, 1, 10_000)
        check_range("spare_slots", self.spare_slots, 0, 10_000)
        check_range("isolation_timeout", self.isolation_seconds, 0, 86_400)
        if self.timeout is not None:
            check_range("timeout", self.timeout, 0.001, 7 * 86_400)

    @property
    def threads(self) -> int:
        return self.concurrency + self.spare_slots

    @property
    def isolation_seconds(self) -> float:
        return _ISOLATION_SECONDS if self.isolation_timeout is None else self.isolation_timeout

    def isolates(self, lease: Lease) -> bool:
        """Returns true if a delivery runs alone. A last retry does so only on request: handlers may need each other."""
        if self.isolation_timeout is None:
            return lease.may_crash
        return self.isolation_timeout > 0 and (lease.may_crash or lease.is_last_retry)


@dataclass(slots=True, eq=False)
class _Run:
    """One call of the handler. It can outlive its lease, and adopt a redelivery of its message."""

    delivery: AsyncDelivery
    task: asyncio.Task[None] | None = None
    # A redelivery that isn't adopted. It is released when the handler ends.
    redelivery: Lease | None = None
    cancelled_at: float = 0
    loss_was_logged: bool = False
    is_hung: bool = False
    has_freed_slot: bool = False

    def is_ordered_coroutine(self) -> bool:
        return self.delivery._lease.key is not None and not waits_for_thread(self.task)


class Worker:
    def __init__(
        self,
        consumer: Consumer,
        handler: Callable[[AsyncDelivery], Awaitable[object]],
        opener: Opener | None,
        limits: WorkerLimits,
    ) -> None:
        self._consumer, self._handler, self._opener, self._limits = consumer, handler, opener, limits
        self._runs: dict[str, _Run] = {}
        self._slots, self._busy, self._hung = limits.concurrency, 0, 0
        # How many of the hung handlers have freed their slots.
        self._freed = 0
        # The ordering keys that have a running handler, with the deliveries that wait for it.
        self._key_queues: dict[tuple[int, str], deque[Lease]] = {}
        self._waiting_for_key = 0
        self._isolated: _Run | None = None
        self._handlers, self._adoptions = Tasks(), Tasks()
        consumer.extend_for = max(consumer.extend_for, limits.timeout or 0)
        consumer.workers.append(self)

    async def run(self) -> None:
        consumer = self._consumer
        while not consumer.is_stopping:
            # A message is taken only when a handler is free, so that until then it costs no attempt.
            lease = consumer.peek() if self._busy < self._slots else None
            if lease is None or self._awaits_isolation(lease):
                await consumer.await_change()
            elif self._admit(consumer.take()) and (run := self._begin(lease)):
                self._busy += 1
                run.task = self._handlers.spawn(self._work(run))

    async def close(self, timeout: float) -> None:
        """Waits for the running handlers, and gives up on those that take longer."""
        await self._handlers.wait(timeout)
        for run in self._runs.values():
            self._give_up(run, f"not done within the shutdown timeout of {timeout:g} s")
        await self._handlers.cancel(END_SECONDS)
        await self._adoptions.cancel()

    def claim(self, lease: Lease) -> bool:
        """Returns true, and keeps the delivery, if its message has a running handler."""
        if not self._runs or not (run := self._runs.get(lease.wire.message.message_id)):
            return False
        if run.redelivery:
            self._consumer.release(run.redelivery)
        run.redelivery = lease
        self._offer_redelivery(run)
        return True

    def is_running(self, lease: Lease) -> bool:
        """Returns true if the delivery's message has a running handler."""
        return lease.wire.message.message_id in self._runs

    def supervise(self, now: float) -> None:
        """Reports lost leases and hung handlers, and returns the messages whose leases are no longer extended."""
        consumer = self._consumer
        for id, run in list(self._runs.items()):
            lease = run.delivery._lease
            if run.redelivery and now - run.redelivery.since >= consumer.ack_deadline:
                log.warning("message %s of %s is returned, because its handler is still running", id, consumer.name)
                # A message whose handler hangs must become a dead letter in the end.
                failure = v1.Nack(error="TimeoutError: the handler of an earlier attempt still hangs")
                consumer.settle(run.redelivery, failure if run.cancelled_at else v1.Nack(untouched=True))
                run.redelivery = None
                # A call that can't adopt its redeliveries, as after a seek, would never reach its last attempt.
                if now - lease.started >= 2 * (consumer.extend_for + consumer.ack_deadline):
                    self._free_key(run)
            if lease.is_returned and self._has_later_batch(lease):
                self._free_key(run)
            if run.cancelled_at:
                if not run.is_hung and now - run.cancelled_at >= _HUNG_SECONDS:
                    self._report_hung(run)
            elif lease.action is None and not lease.is_returned:
                limit = lease.started + consumer.extend_for
                if now >= (limit + consumer.ack_deadline if lease.is_held else max(limit, lease.expires)):
                    self._end_extension(run, now)
                elif not lease.is_valid() and not run.loss_was_logged:
                    run.loss_was_logged = True
                    log.warning("handler of %s has lost the lease of message %s", consumer.name, id)
        for queue in self._key_queues.values():
            while queue and queue[0].action is not None:
                self._waiting_for_key -= 1
                queue.popleft()

    def _awaits_isolation(self, lease: Lease) -> bool:
        """Returns true while this delivery and a running one must not share a crash."""
        runs_alone = self._limits.isolates(lease)
        if not runs_alone and not self._isolated:
            return False
        oldest = time.monotonic() - self._limits.isolation_seconds
        if self._isolated and not self._isolated.is_hung and self._isolated.delivery._lease.started > oldest:
            return True
        return runs_alone and any(
            run.delivery._lease.started > oldest and not run.is_hung for run in self._runs.values()
        )

    def _admit(self, lease: Lease) -> bool:
        """Returns true if a handler may start. Otherwise queues the delivery behind the handler of its key."""
        if lease.key is None or lease.key not in self._key_queues:
            return True
        # Busy keys must not use up the credit. A released first message would come back at once, so it is kept.
        is_first = lease.wire.key_order == v1.KeyOrder.KEY_ORDER_FIRST
        if is_first or self._waiting_for_key < self._consumer.outstanding_messages // 2:
            self._waiting_for_key += 1
            self._key_queues[lease.key].append(lease)
        else:
            self._consumer.release(lease)
        return False

    def _begin(self, lease: Lease) -> _Run | None:
        delivery = AsyncDelivery(self._consumer, lease)
        if delivery.message_id in self._runs:
            self.claim(lease)
            return None
        lease.started = time.monotonic()
        run = self._runs[delivery.message_id] = _Run(delivery)
        if self._limits.isolates(lease):
            self._isolated = run
        if lease.key and lease.key not in self._key_queues:
            self._key_queues[lease.key] = deque()
        return run

    async def _work(self, first: _Run) -> None:
        key = first.delivery._lease.key
        try:
            await self._handle(first)
            if key is None:
                return
            queue = self._key_queues[key]
            while queue:
                self._waiting_for_key -= 1
                lease = queue.popleft()
                # A hung handler that has returned may have lost its slot.
                if self._busy > self._slots or not lease.is_valid():
                    self._consumer.release(lease)
                elif run := self._begin(lease):
                    run.task = first.task
                    await self._handle(run)
            del self._key_queues[key]
        finally:
            self._busy -= 1
            self._consumer.changed.set()

    async def _handle(self, run: _Run) -> None:
        consumer, delivery, timer = self._consumer, run.delivery, None
        try:
            if consumer.guard.announcements or run is self._isolated:
                await consumer.announce(delivery._lease, _CONFIRMATION_SECONDS)
            if consumer.is_stopping or not delivery._lease.is_valid():
                consumer.release(delivery._lease)
                return
            if self._opener:
                await delivery._open(self._opener)
                if delivery.envelope_error:
                    raise delivery.envelope_error
            if timeout := self._limits.timeout:
                timer = asyncio.get_running_loop().call_later(timeout, self._cancel, run, timeout)
            with process_span(delivery.topic, delivery.attributes):
                await self._handler(delivery)
            consumer.settle(delivery._lease, v1.Nack(untouched=True) if delivery._may_have_quit else None)
        except NoThreadError as error:
            consumer.release(delivery._lease)
            consumer.fail(error)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - it becomes a nack
            nack = v1.Nack(error=describe(error, ERROR_BYTES_MAX), dead_letter=isinstance(error, PermanentError))
            # An overdue call has cost its attempt already.
            is_charged = delivery._is_overdue and not nack.dead_letter
            consumer.settle(delivery._lease, v1.Nack(untouched=True) if is_charged else nack)
            if not is_cancelling():
                log.warning("handler of %s failed in attempt %d", consumer.name, delivery.attempt, exc_info=True)
        finally:
            if timer:
                timer.cancel()
            self._end(run)
            if run is self._isolated:
                await self._end_isolation(run)

    def _end(self, run: _Run) -> None:
        self._detach(run)
        if run.cancelled_at and run.task:
            run.task.uncancel()
        if run.is_hung:
            self._count_hung(run, -1)

    def _detach(self, run: _Run) -> None:
        """Lets the next delivery of a run's message start another call."""
        if self._runs.get(run.delivery.message_id) is run:
            del self._runs[run.delivery.message_id]
        if run.redelivery:
            self._consumer.release(run.redelivery)
            run.redelivery = None

    async def _end_isolation(self, run: _Run) -> None:
        """Waits until the message is settled, because the next handler's crash could charge it until then."""
        if (outcome := run.delivery._lease.outcome) and not self._consumer.is_stopping:
            await asyncio.wait([outcome], timeout=_CONFIRMATION_SECONDS)
        if run is self._isolated:
            self._isolated = None

    def _offer_redelivery(self, run: _Run) -> None:
        delivery, lease = run.delivery, run.redelivery
        # At the end of `extend_for`, a redelivery waits until `_end_extension` has dealt with the old lease.
        has_time = delivery._is_overdue or time.monotonic() < delivery._lease.started + self._consumer.extend_for
        # If an earlier message of its key runs again, this one must run again after it.
        if lease and has_time and delivery._may_adopt() and lease.wire.key_order != v1.KeyOrder.KEY_ORDER_NEXT:
            self._adoptions.spawn(self._adopt(run, lease))

    async def _adopt(self, run: _Run, lease: Lease) -> None:
        """Lets a handler's result settle a redelivery, unless a seek asks for the message to be handled again."""
        # Without an answer, the message runs again after its handler.
        with suppress(QuorateError):
            was_lost = await self._consumer.was_lost(run.delivery._lease)
            if was_lost and run.redelivery is lease and lease.is_valid() and run.delivery._may_adopt():
                old = run.delivery._lease
                # Each further attempt gives an overdue handler another `extend_for`.
                lease.started = time.monotonic() if old.is_returned else old.started
                lease.is_held = run.delivery._is_overdue
                run.delivery._lease, run.redelivery, run.loss_was_logged = lease, None, False
                self._consumer.release(old)

    def _end_extension(self, run: _Run, now: float) -> None:
        """Returns the message of a handler that has outlasted `extend_for`.

        Without a `timeout` the handler may finish, unless it blocks an ordering key and has no attempt left.
        """
        delivery, lease = run.delivery, run.delivery._lease
        if self._limits.timeout:
            self._cancel(run, now - lease.started)
            return
        # The handler keeps an unsettled copy, so that it can still acknowledge the message.
        returned = replace(lease, lost=True, is_returned=True)
        max_attempts = self._consumer.guard.max_attempts
        # Without a limit on attempts, a handler gets one further attempt after the one that made it overdue.
        is_out_of_attempts = lease.wire.delivery_attempt >= max_attempts if max_attempts else delivery._is_overdue
        if run.has_freed_slot and lease.key is None:
            # A whole further attempt has passed. The coroutine may never end, and another call may succeed.
            self._consumer.release(lease)
            self._detach(run)
        elif is_out_of_attempts and not max_attempts and run.is_ordered_coroutine():
            # As above, but the next call has to wait until this one has ended.
            self._consumer.release(lease)
        else:
            self._give_up(run, f"not done within {round(now - lease.started, 3):g} s")
        delivery._lease, delivery._is_overdue = returned, True
        if not run.is_hung:
            run.has_freed_slot = self._freed < _FREED_SLOTS_MAX and not waits_for_thread(run.task)
            self._report_hung(run)
        if is_out_of_attempts:
            self._free_key(run)
        self._offer_redelivery(run)

    def _has_later_batch(self, lease: Lease) -> bool:
        """Returns true if the node has gone on with the lease's key, as after a last attempt at another worker."""
        waiting = self._key_queues.get(lease.key, ()) if lease.key else ()
        return any(it.wire.key_order == v1.KeyOrder.KEY_ORDER_FIRST and it.is_valid() for it in waiting)

    def _free_key(self, run: _Run) -> None:
        """Cancels a coroutine that blocks its ordering key beyond `extend_for`. The key goes on once it has ended."""
        lease = run.delivery._lease
        if not run.task or not run.is_ordered_coroutine() or not lease.is_returned or lease.action is not None:
            return
        text = "handler of %s is cancelled in message %s to free its ordering key"
        log.warning(text, self._consumer.name, run.delivery.message_id)
        # A coroutine that catches its cancellation and returns must not acknowledge the message.
        self._consumer.release(lease)
        run.cancelled_at = time.monotonic()
        run.task.cancel(TIME_LIMIT)

    def _cancel(self, run: _Run, seconds: float) -> None:
        if run.task and not run.cancelled_at:
            run.cancelled_at = time.monotonic()
            self._give_up(run, f"not done within {round(seconds, 3):g} s")
            run.task.cancel(TIME_LIMIT)

    def _give_up(self, run: _Run, why: str) -> None:
        log.warning("handler of %s loses message %s: %s", self._consumer.name, run.delivery.message_id, why)
        self._consumer.settle(run.delivery._lease, v1.Nack(error=f"TimeoutError: {why}"))

    def _report_hung(self, run: _Run) -> None:
        run.is_hung = True
        self._count_hung(run, 1)
        text = "handler of %s hangs in message %s; %d of %d slots are left"
        left = self._slots - self._hung
        log.error(text, self._consumer.name, run.delivery.message_id, left, self._limits.concurrency)

    def _count_hung(self, run: _Run, change: int) -> None:
        self._hung += change
        if run.has_freed_slot:
            self._freed += change
        self._slots = self._limits.concurrency + self._freed + min(self._hung - self._freed, self._limits.spare_slots)
        self._consumer.set_paused(all(worker._hung >= worker._slots for worker in self._consumer.workers))
