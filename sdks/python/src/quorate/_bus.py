"""The bus: requests, events, tasks and sagas by name, in JSON. docs/clients/bus-protocol.md specifies it."""

import asyncio
import math
import re
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Self, Unpack, cast

from . import v1
from ._admin import Retry
from ._bus_handler import BusHandler, HandlerOptions
from ._bus_resources import BusResources
from ._credentials import log
from ._errors import QuorateError, check_range, error_for
from ._message import Message, Seconds, duration, seconds
from ._message_status import Cancellation, MessageStatus
from ._payload import from_json, to_json
from ._requests import AsyncReplier
from ._saga import Saga, SagaState, Step, start_request, state_of
from ._saga_worker import StepWorker
from ._schedules import ScheduleSettings, ScheduleTiming, definition
from ._subscriber import AsyncSubscriber
from ._tracing import call_span, with_trace
from ._waiting import Backoff, Tasks, is_cancelling, time_limit
lazy from ._client import AsyncClient

# Messages prefetched per concurrent handler call. More would withhold work from idle processes.
_PREFETCH = 4
_RESTART_SECONDS = 1
# Calls of `execute_saga` that wait at the broker. Further ones take turns, so that they don't crowd out the workers.
_WAITING_MAX = 100
_WAIT_SECONDS = 2


class AsyncBus:
    """Requests, events, tasks and sagas between the services of a system. From `client.bus`.

    A handler takes one argument: the payload, converted to the type of its annotation, such as a dataclass or a
    Pydantic model. That of an event or a task may require a second one, a `BusCall`. A handler that isn't a coroutine
    function runs in a thread. A `with` block starts the handlers, and closes the bus at its end.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: str,
        service: str,
        concurrency: int,
        attempts: int,
        retry: Retry,
        partitions: int,
        shutdown_timeout: float,
        start_timeout: float,
        ordered_tasks: Iterable[str],
    ) -> None:
        check_range("concurrency", concurrency, 1, 10_000)
        check_range("start_timeout", start_timeout, 0, math.inf)
        if isinstance(ordered_tasks, str):
            raise TypeError(f"ordered_tasks is {ordered_tasks!r}; it must be a list of names")
        ordered = set(map(_checked, ordered_tasks))
        self._client, self._name = client, _checked(name)
        self._cluster = client._cluster
        self._concurrency, self._start_timeout, self._shutdown_timeout = concurrency, start_timeout, shutdown_timeout
        self._handlers: dict[tuple[str, str], BusHandler] = {}
        settings = (attempts, retry, partitions, ordered)
        self._resources = BusResources(client, name, _checked(service), self._handlers, *settings)
        self._started: set[tuple[str, str]] = set()
        self._consumers: dict[tuple[str, str], AsyncSubscriber | AsyncReplier] = {}
        self._workers: dict[tuple[str, str], StepWorker] = {}
        self._taking = Tasks()
        self._waiting = asyncio.Semaphore(_WAITING_MAX)
        self._stopping = asyncio.Event()
        self._tasks, self._starts = Tasks(), Tasks()

    def register_request_handler(
        self,
        name: str,
        handler: Callable[[Any], object],
        *,
        concurrency: int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Answers `send_request` with the handler's result. `HandlerOptions` describes the other arguments."""
        self._register("request", name, handler, {"concurrency": concurrency, "timeout": timeout})

    def register_event_handler(
        self, name: str, handler: Callable[..., object], **options: Unpack[HandlerOptions]
    ) -> None:
        """Handles every event of this name from the service's first start on. The service's instances share them."""
        self._register("event", name, handler, options)

    def register_task_handler(
        self, name: str, handler: Callable[..., object], **options: Unpack[HandlerOptions]
    ) -> None:
        """Handles tasks of this name. Each goes to one of the programs that have a handler."""
        self._register("task", name, handler, options)

    def register_action_handler(
        self, name: str, handler: Callable[..., object], *, concurrency: int | None = None, retry: Retry | None = None
    ) -> None:
        """Runs an action of sagas. The handler takes the saga's input, and optionally a `SagaCall`.

        It may be called more than once for a step, with the same `call.key`. Later steps get its result. At the step's
        timeout, a coroutine is cancelled. A thread can't be: it must keep to `call.remaining()` itself. After a
        `PermanentError`, the saga compensates without further attempts.

        `retry` sets the pauses between the step's attempts, for all its workers. The handler's start stores it in the
        step's subscription, where a change needs `subscriptions.update`. Without it, the subscription stays as it is.
        """
        self._register_step("action", name, f"do:{name}", handler, concurrency, retry)

    def register_compensate_handler(
        self, name: str, handler: Callable[..., object], *, concurrency: int | None = None, retry: Retry | None = None
    ) -> None:
        """Undoes an action of sagas, like `register_action_handler`.

        It is called until it succeeds, and also if there is nothing to undo: a failed action may have had no effect.
        """
        self._register_step("compensation", name, f"undo:{name}", handler, concurrency, retry)

    async def send_request(
        self, name: str, data: object, *, returns: Any = None, timeout: float = 5, retry_elsewhere: bool = False
    ) -> Any:
        """Sends a request, and returns the reply, converted to the type `returns`.

        It is executed at most once. With `retry_elsewhere`, a failed request goes once more to another program.
        """
        full_name = f"{self._name}.{_checked(name)}"
        reply = await self._client.request(full_name, to_json(data), timeout=timeout, retry_elsewhere=retry_elsewhere)
        return from_json(reply.data, returns)

    async def publish_event(
        self,
        name: str,
        data: object,
        *,
        key: str = "",
        deduplication_id: str | None = None,
        timeout: float | None = None,
    ) -> None:
        """Publishes an event to every service that has a handler for it.

        Args:
            key: The ordering key. The events of a key are stored in one partition, in order. A service handles them
                in that order only if its subscription was created as an ordered one.
            deduplication_id: Makes it safe to publish the event again. Within the topic's window, ten minutes by
                default, the bus stores one event with this id and key, whatever its name.
            timeout: Replaces the client's.
        """
        attributes = {"event": _checked(name)}
        message = Message(to_json(data), attributes=attributes, ordering_key=key, deduplication_id=deduplication_id)
        await self._publish("event", name, message, timeout)

    async def submit_task(
        self,
        name: str,
        data: object,
        *,
        priority: int = 0,
        delay: Seconds | datetime | None = None,
        expire: Seconds | datetime | None = None,
        key: str = "",
        deduplication_id: str | None = None,
        timeout: float | None = None,
    ) -> str:
        """Submits a task, which waits until a handler runs. Returns its message id.

        Args:
            priority: Tasks with a higher one, up to 9, come first.
            delay: The task runs after this time from now, or at this `datetime`.
            expire: The task is dropped if it still waits then.
            key: The ordering key, which chooses the partition. For order, see `ordered_tasks` of `client.bus`.
            deduplication_id: Within ten minutes, the bus stores one task with this id and key, whatever its name.
                A repeat returns the first task's message id. That also holds if the first task was cancelled, and
                then nothing runs. To replace a cancelled task, use a new id.
            timeout: Replaces the client's.
        """
        message = Message(
            to_json(data),
            attributes={"task": _checked(name)},
            priority=priority,
            delay=delay,
            expire=expire,
            ordering_key=key,
            deduplication_id=deduplication_id,
        )
        return await self._publish("task", name, message, timeout)

    async def schedule_task(
        self,
        schedule: str,
        name: str,
        data: object = None,
        *,
        priority: int = 0,
        key: str = "",
        **timing: Unpack[ScheduleTiming],
    ) -> v1.Schedule:
        """Has the broker submit a task at each occurrence of a schedule. `priority` and `key` are as in `submit_task`.

        This puts `BUS.schedule.SCHEDULE` into `client.schedules`, so every instance of a service can call it at its
        start. The schedule stays until it is deleted there. The handler gets the time of each occurrence in
        `BusCall.planned_time`.
        """
        if unknown := timing.keys() - ScheduleTiming.__optional_keys__:
            raise TypeError(f"unknown schedule setting {min(unknown)!r}")
        settings = ScheduleSettings(attributes={"task": _checked(name)}, priority=priority, ordering_key=key)
        settings.update(cast(ScheduleSettings, timing))
        topic = f"{self._name}.tasks"
        wire = definition(f"{self._name}.schedule.{_checked(schedule)}", topic, to_json(data), settings)
        async with time_limit(self._cluster.timeout, f"preparing {topic}"):
            await self._resources.ensure_subscription("task", name)
        return await self._client.schedules._put(v1.PutScheduleRequest(schedule=wire))

    async def task_status(self, id: str) -> MessageStatus:
        """Returns the state of a task, by the id from `submit_task`."""
        return await self._client.messages.status("", id)

    async def wait_for_task(self, id: str, *, timeout: float | None = None) -> MessageStatus:
        """Returns the state of a task once it has ended. After `TimeoutError`, the task continues."""
        return await self._client.messages.wait("", id, timeout=timeout)

    async def cancel_task(self, id: str, *, even_if_running: bool = False) -> Cancellation:
        """Cancels a task, unless its handler has started or it has ended. The result is true if that was in time.

        With `even_if_running`, a started task is cancelled too. Its handler may still finish, and can check
        `BusCall.lease_lost`.

        The task keeps its `deduplication_id`, so a task that replaces it needs a new one.
        """
        return await self._client.messages.cancel("", id, even_if_running=even_if_running)

    def create_saga(self, name: str, steps: Iterable[Step], *, deadline: Seconds | None = None) -> Saga:
        """Defines a saga. If a step fails for good, it and the earlier steps are compensated in reverse order.

        Once `deadline` has passed since the start, no attempt of an action begins, and the saga is compensated.
        """
        saga = Saga(_checked(name), tuple(steps), deadline)
        check_range("the number of steps", len(saga.steps), 1, 100)
        for step in saga.steps:
            _checked(step.action)
            _checked(step.action if step.undo is None else step.undo)
            check_range(f"attempts of {step.action!r}", step.attempts, 1, 2**32 - 1)
            check_range(f"timeout of {step.action!r}", seconds(step.timeout, "timeout"), 0.001, 12 * 3600)
        for step in saga.steps[:-1]:
            if step.undo is None:
                log.warning("step %s of saga %s has no compensation, so nothing undoes it", step.action, name)
        return saga

    async def start_saga(self, saga: Saga, id: str, data: object = None) -> None:
        """Starts a saga with an input, unless one with this id exists. It continues even if this program stops."""
        with call_span("send", f"{self._name}.sagas"):
            request = start_request(self._name, saga, id, data, with_trace({}))
            async with time_limit(self._cluster.timeout, f"preparing {self._name}.sagas"):
                await self._resources.ensure_topic("saga")
            await self._cluster.call(request, v1.StartSagaResponse)

    async def execute_saga(
        self, saga: Saga, id: str, data: object = None, *, timeout: float | None = None
    ) -> SagaState:
        """Starts a saga like `start_saga`, and returns its final state. After `TimeoutError`, the saga continues."""
        async with asyncio.timeout(timeout):
            await self.start_saga(saga, id, data)
            while True:
                try:
                    if (state := await self._await_saga(id)).status in ("completed", "compensated"):
                        return state
                except QuorateError as error:
                    if not error.retryable:
                        raise
                    log.warning("still waiting for saga %s after %s", id, error)
                    await asyncio.sleep(_RESTART_SECONDS)

    async def get_saga(self, id: str) -> SagaState:
        """Returns the current state of a saga. `SAGA_NOT_FOUND`: it was never started, or its states were deleted."""
        request = v1.GetSagaRequest(bus=self._name, id=id)
        return state_of((await self._cluster.call(request, v1.GetSagaResponse)).saga)

    async def list_sagas(
        self, *, since: Seconds | None = None, unfinished: bool = False, stuck: bool = False
    ) -> Sequence[SagaState]:
        """Lists sagas without their inputs and results. With `since`, only those that changed within that time."""
        request = v1.ListSagasRequest(bus=self._name, unfinished=unfinished, stuck=stuck, page_size=1000)
        if since is not None:
            request.changed_since.FromDatetime(
                datetime.fromtimestamp(max(time.time() - seconds(since, "since"), 0), UTC)
            )
        sagas: dict[str, SagaState] = {}
        while True:
            page = await self._cluster.call(request, v1.ListSagasResponse)
            sagas |= {saga.id: state_of(saga) for saga in page.sagas}
            for warning in page.warnings:
                log.warning("%s", warning)
            if not page.next_page_token:
                return list(sagas.values())
            request.page_token = page.next_page_token

    async def retry_saga(self, seen: SagaState, reason: str) -> SagaState:
        """Retries the current step now. `SAGA_CONFLICT`: the saga has moved on. `SAGA_BUSY`: an attempt is running."""
        position = seen.details.position
        request = v1.RetrySagaRequest(bus=self._name, id=seen.id, reason=reason, step=seen.next, position=position)
        return state_of((await self._cluster.call(request, v1.RetrySagaResponse)).saga)

    async def skip_saga_step(self, seen: SagaState, reason: str) -> SagaState:
        """Skips the current compensation. It fails like `retry_saga`."""
        position = seen.details.position
        request = v1.SkipSagaStepRequest(bus=self._name, id=seen.id, reason=reason, step=seen.next, position=position)
        return state_of((await self._cluster.call(request, v1.SkipSagaStepResponse)).saga)

    async def start(self) -> None:
        """Starts the handlers registered since the last call. When it returns, requests and messages reach them."""
        starting = self._starts.spawn(self._start_with_retries())
        try:
            await starting
        except asyncio.CancelledError:
            if is_cancelling() or not self._stopping.is_set():
                raise

    async def run(self) -> None:
        """Starts the handlers, runs until `stop` or cancellation, and closes the bus."""
        async with self:
            await self._stopping.wait()

    def stop(self) -> None:
        """Takes no more work, and ends `run`. A handler may call this."""
        self._stopping.set()
        self._starts.abort()
        for consumer in self._consumers.values():
            consumer.stop()
        for worker in self._workers.values():
            worker.stop()

    async def close(self) -> None:
        """Stops, and waits up to `shutdown_timeout` for running handlers."""
        if self._cluster.is_inherited():
            return
        self.stop()
        # A consumer has logged its own failure.
        await asyncio.gather(
            self._close_workers(), *(it.close() for it in self._consumers.values()), return_exceptions=True
        )
        await self._tasks.cancel()
        for handler in self._handlers.values():
            handler.close()

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _register(self, kind: str, name: str, handler: Callable[..., object], options: HandlerOptions) -> None:
        if (kind, _checked(name)) in self._handlers:
            raise ValueError(f"there is a handler for the {kind} {name!r} already")
        self._handlers[kind, name] = BusHandler(handler, options, self._concurrency, may_take_call=kind != "request")

    def _register_step(
        self,
        kind: str,
        name: str,
        step: str,
        handler: Callable[..., object],
        concurrency: int | None,
        retry: Retry | None,
    ) -> None:
        if (kind, _checked(name)) in self._workers:
            raise ValueError(f"there is a handler for the {kind} {name!r} already")
        calls = self._concurrency if concurrency is None else concurrency
        check_range("concurrency", calls, 1, 10_000)
        consumer_name = self._client._consumer_name
        self._workers[kind, name] = StepWorker(self._cluster, self._name, step, handler, calls, retry, consumer_name)

    async def _start_with_retries(self) -> None:
        backoff = Backoff(self._start_timeout, f"bus {self._name}")
        while True:
            try:
                return await self._start_handlers()
            except QuorateError as error:
                await backoff.wait(error)

    async def _start_handlers(self) -> None:
        for key, worker in list(self._workers.items()):
            await self._resources.ensure_topic("saga")
            if key not in self._started:
                await worker.apply_retry_policy()
            if key not in self._started and not self._stopping.is_set():
                self._started.add(key)
                self._taking.spawn(self._take_steps(worker, *key))
        for kind, name in list(self._handlers):
            if (kind, name) not in self._started and not self._stopping.is_set():
                self._started.add((kind, name))
                try:
                    await self._open(kind, name)
                except BaseException:
                    self._started.remove((kind, name))
                    raise
                self._tasks.spawn(self._supervise(kind, name))

    async def _take_steps(self, worker: StepWorker, kind: str, name: str) -> None:
        """Runs a worker of sagas. After a failure it restarts it, and recreates what was deleted."""
        is_restart = False
        while not self._stopping.is_set():
            try:
                await self._resources.ensure_topic("saga")
                if is_restart:
                    await worker.apply_retry_policy()
                await worker.run()
            except Exception as error:  # noqa: BLE001 - no caller would see it
                is_restart = True
                log.warning("restarting the handler of %s %s after %s", kind, name, error)
                if isinstance(error, QuorateError) and error.reason == "TOPIC_NOT_FOUND":
                    self._resources.forget_topics()
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._stopping.wait(), _RESTART_SECONDS)

    async def _close_workers(self) -> None:
        until = time.monotonic() + self._shutdown_timeout
        await self._taking.wait(self._shutdown_timeout)
        await self._taking.cancel()
        await asyncio.gather(*(worker.close(max(until - time.monotonic(), 0)) for worker in self._workers.values()))

    async def _await_saga(self, id: str) -> SagaState:
        """Waits a while for a saga's end, and returns its current state."""
        async with self._waiting:
            request = v1.GetSagaRequest(bus=self._name, id=id, wait=duration(_WAIT_SECONDS))
            return state_of((await self._cluster.call(request, v1.GetSagaResponse)).saga)

    async def _publish(self, kind: str, name: str, message: Message, timeout: float | None) -> str:
        self._cluster.refuse_inherited()
        timeout = self._client._publish_timeout if timeout is None else timeout
        check_range("timeout", timeout, 0.001, 86_400)
        topic, deadline, is_last = f"{self._name}.{kind}s", Backoff(timeout), False
        while True:
            try:
                async with time_limit(deadline.remaining(), f"preparing {topic}"):
                    if kind == "task":
                        await self._resources.check_task_subscription(name)
                    else:
                        await self._resources.ensure_topic(kind)
                return (await self._client.publish(topic, message, timeout=max(deadline.remaining(), 0.001))).message_id
            except QuorateError as error:
                if is_last or error.reason != "TOPIC_NOT_FOUND" or error.maybe_executed:
                    raise
                is_last = True
                self._resources.forget_topics()

    async def _open(self, kind: str, name: str) -> None:
        handler = self._handlers[kind, name]
        consumer: AsyncReplier | AsyncSubscriber
        if kind == "request":
            consumer = self._client.replier(f"{self._name}.{name}", shutdown_timeout=self._shutdown_timeout)
            self._consumers[kind, name] = consumer
            await consumer.start(handler.answer, handler.limits.concurrency)
        else:
            subscription = await self._resources.ensure_subscription(kind, name)
            if changes := handler.changes_to(subscription, f"{self._name}.failed"):
                await self._client.subscriptions.update(subscription.name, **changes)
            consumer = self._client.subscriber(
                subscription.name,
                outstanding_messages=_PREFETCH * handler.limits.concurrency,
                reconnect_timeout=math.inf,
                shutdown_timeout=self._shutdown_timeout,
            )
            self._consumers[kind, name] = consumer
            await consumer.start()
        if self._stopping.is_set():
            await consumer.close()

    async def _supervise(self, kind: str, name: str) -> None:
        """Runs a handler's consumer. After a failure it restarts it, and recreates what was deleted."""
        handler, is_open = self._handlers[kind, name], True
        while not self._stopping.is_set():
            try:
                if not is_open:
                    await self._open(kind, name)
                consumer = self._consumers[kind, name]
                if isinstance(consumer, AsyncReplier):
                    await consumer._wait()
                else:
                    await consumer._run(handler.handle, handler.limits)
            except Exception as error:  # noqa: BLE001 - no caller would see it
                log.warning("restarting the handler of %s %s after %s", kind, name, error)
                self._resources.forget_topics()
            is_open = False
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), _RESTART_SECONDS)


def _checked(name: str) -> str:
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9._-]{0,248}", name):
        text = f"{name!r} isn't a letter followed by up to 248 letters, digits, dots, underscores and hyphens"
        raise error_for("INVALID_NAME", text)
    return name
