"""The bus: requests, events, tasks and sagas by name, in JSON."""

import functools
import math
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, Literal, Self, Unpack, cast, overload

from . import _core
from ._bus_handler import BusHandler, HandlerOptions, Kind
from ._errors import QuorateError, check_keys, check_range
from ._handler import Handler
from ._message import Message, Seconds, seconds
from ._message_status import Cancellation, MessageStatus
from ._middleware import Middleware
from ._payload import from_json, to_json
from ._retry import Retry, in_seconds
from ._saga import Saga, SagaState, Step, definition_of, state_of
from ._schedules import ScheduleSettings, ScheduleTiming, definition
from ._signals import stop_on_signal
from ._sync import _blocking, _Context, _forward, wait
from ._task import AsyncTask, AsyncTaskDecorator, Awaited, SentId, Task, TaskDecorator, TaskError
from ._tracing import call_span, note_message_id, with_trace
lazy from . import v1
lazy from ._client import AsyncClient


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
        result_retention: Seconds | None,
    ) -> None:
        check_range("concurrency", concurrency, 1, 10_000)
        check_range("start_timeout", start_timeout, 0, math.inf)
        settings = {
            "concurrency": concurrency,
            "attempts": attempts,
            "retry": in_seconds(retry),
            "partitions": partitions,
            "shutdown_timeout": shutdown_timeout,
            "start_timeout": start_timeout,
            "publish_timeout": client._publish_timeout,
            "result_retention": None if result_retention is None else seconds(result_retention, "result_retention"),
        }
        self._bus = _core.Bus(client._core, name, service, settings)
        self._client, self._name, self._concurrency = client, name, concurrency
        self._handlers: dict[tuple[Kind, str], BusHandler] = {}
        self._middleware: list[Middleware] = []
        # A framework's tasks share one name on the bus. This attribute then names each of them in logs and spans.
        self._label_attribute = ""
        # By process id, because a forked child has none of its parent's threads.
        self._started: dict[int, dict[tuple[Kind, str], Handler]] = {}

    @overload
    def task[**P, R](self, function: Callable[P, Awaited[R]], /) -> AsyncTask[P, R, Awaited[R]]: ...
    @overload
    def task[**P, R](self, function: Callable[P, R], /) -> AsyncTask[P, R]: ...
    @overload
    def task(self, /, *, name: str | None = None, **options: Unpack[HandlerOptions]) -> AsyncTaskDecorator: ...
    def task(self, function: Any = None, /, *, name: str | None = None, **options: Unpack[HandlerOptions]) -> Any:
        """Makes a function a task, as `@bus.task` or `@bus.task(attempts=8)`. `name` defaults to the function's.

        The function takes no argument, one argument, or that and a `BusCall`. Its return annotation declares its
        result, which is stored for the bus's `result_retention`. Without one, or with `None`, nothing is stored.

        This only registers the function. A process runs tasks once it calls `start` or `run`.
        """
        decorate = functools.partial(AsyncTask, self, name=name, options=options)
        return decorate if function is None else decorate(function)

    def use[M: Middleware](self, middleware: M) -> M:
        """Runs `middleware(call, proceed)` around every handler. The one that is added first is the outermost.

        It gets a `BusCall`, and returns `proceed()`, which runs the handler. A coroutine function awaits `proceed()`.
        Either kind can wrap either kind of handler. This method also works as a decorator.
        """
        if not callable(middleware):
            raise TypeError(f"middleware is {middleware!r:.80}; it must be a function")
        self._middleware.append(middleware)
        return middleware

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
        self, name: str, handler: Callable[..., object], *, result: bool = False, **options: Unpack[HandlerOptions]
    ) -> None:
        """Handles tasks of this name. Each goes to one worker. With `result`, the return value is stored."""
        self._register("task", name, handler, options, result=bool(result))

    def register_action_handler(
        self, name: str, handler: Callable[..., object], *, concurrency: int | None = None, retry: Retry | None = None
    ) -> None:
        """Runs an action of sagas. The handler takes the saga's input, and optionally a `SagaCall`.

        It may be called more than once for a step, with the same `call.key`. Later steps get its result. At the step's
        timeout, a coroutine is cancelled. A thread can't be: it must keep to `call.remaining()` itself. After a
        `PermanentError`, the saga compensates without further attempts.

        `retry` sets the backoff between the step's attempts, for all its workers. The handler's start stores it in the
        step's subscription. Without it, the subscription stays as it is.
        """
        self._register_step("action", name, handler, concurrency, retry)

    def register_compensate_handler(
        self, name: str, handler: Callable[..., object], *, concurrency: int | None = None, retry: Retry | None = None
    ) -> None:
        """Undoes an action of sagas, like `register_action_handler`.

        It is called until it succeeds, and also if there is nothing to undo: a failed action may have had no effect.
        """
        self._register_step("compensation", name, handler, concurrency, retry)

    async def send_request(
        self, name: str, data: object, *, returns: Any = None, timeout: float = 5, retry_elsewhere: bool = False
    ) -> Any:
        """Sends a request, and returns the reply, converted to the type `returns`.

        It is executed at most once. With `retry_elsewhere`, a failed request goes once more to another program.
        """
        check_range("timeout", timeout, 0.001, 30)
        with call_span("send", f"{self._name}.{name}"):
            reply, _ = await self._bus.request(
                name, to_json(data), dict(with_trace({})), timeout, bool(retry_elsewhere)
            )
        return from_json(reply, returns)

    async def publish_event(
        self,
        name: str,
        data: object,
        *,
        key: str = "",
        deduplication_id: str | None = None,
        attributes: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> SentId:
        """Publishes an event to every service that has a handler for it. Returns its message id.

        Args:
            key: The ordering key. Each service handles the events of one name and key one at a time, in order.
            deduplication_id: Makes it safe to publish the event again. Within the topic's window, ten minutes by
                default, the bus stores one event with this name, id and key.
            attributes: As in `submit_task`.
            timeout: Replaces the client's.
        """
        with call_span("send", f"{self._name}.events", name=name) as span:
            message = Message(
                to_json(data), attributes=attributes or {}, ordering_key=key, deduplication_id=deduplication_id
            )
            return _sent(span, *await self._bus.publish_event(name, message, _checked(timeout)))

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
        attributes: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> SentId:
        """Submits a task, which waits until a handler runs. Returns its message id.

        Args:
            priority: Tasks with a higher one, up to 9, come first.
            delay: The task runs after this time from now, or at this `datetime`.
            expire: The task is dropped if it still waits then.
            key: The ordering key. The tasks of one name and key run one at a time, in order.
            deduplication_id: Within ten minutes, the bus stores one task with this name, id and key. A repeat returns
                the first task's message id, with `duplicate`. That also holds if the first task was cancelled, and
                then nothing runs. To replace a cancelled task, use a new id.
            attributes: For `BusCall.attributes`. The keys `task`, `event` and `quorate.*` are reserved.
            timeout: Replaces the client's.
        """
        label = attributes.get(self._label_attribute) if attributes and self._label_attribute else None
        with call_span("send", f"{self._name}.tasks", name=label or name) as span:
            message = Message(
                to_json(data),
                attributes=attributes or {},
                priority=priority,
                delay=delay,
                expire=expire,
                ordering_key=key,
                deduplication_id=deduplication_id,
            )
            return _sent(span, *await self._bus.submit_task(name, message, _checked(timeout)))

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
        check_keys("schedule setting", timing, ScheduleTiming)
        settings = ScheduleSettings(priority=priority, ordering_key=key)
        settings.update(cast(ScheduleSettings, timing))
        wire = definition("", "", to_json(data), settings)
        wire.name, wire.topic, attributes = await self._bus.prepare_schedule(schedule, name)
        wire.message.attributes.update(attributes)
        return await self._client.schedules._put(v1.PutScheduleRequest(schedule=wire))

    async def task_status(self, id: str) -> MessageStatus:
        """Returns the state of a task, by the id from `submit_task`."""
        return await self._client.messages.status("", id)

    async def wait_for_task(self, id: str, *, timeout: float | None = None) -> MessageStatus:
        """Returns the state of a task once it has ended. After `TimeoutError`, the task continues."""
        return await self._client.messages.wait("", id, timeout=timeout)

    async def task_result(self, id: str, *, returns: Any = None, timeout: float | None = None) -> Any:
        """Waits until a task is done, and returns its result, converted to the type `returns`.

        Raises `TaskError` if the task is dead, cancelled, expired or unknown, and `RESULT_NOT_FOUND` if its result has
        expired or it has none. After `TimeoutError`, the task continues.
        """
        return await self._result(id, returns, True, timeout)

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
        saga = Saga(name, tuple(steps), deadline)
        for step in saga.steps:
            check_range(f"attempts of {step.action!r}", step.attempts, 1, 2**32 - 1)
            check_range(f"timeout of {step.action!r}", seconds(step.timeout, "timeout"), 0.001, 12 * 3600)
        self._bus.check_saga(definition_of(saga))
        return saga

    async def start_saga(self, saga: Saga, id: str, data: object = None) -> None:
        """Starts a saga with an input, unless one with this id exists. It continues even if this program stops."""
        await self._start_saga(saga, id, data, None)

    async def execute_saga(
        self, saga: Saga, id: str, data: object = None, *, timeout: float | None = None
    ) -> SagaState:
        """Starts a saga like `start_saga`, and returns its final state. After `TimeoutError`, the saga continues."""
        began = time.monotonic()
        await self._start_saga(saga, id, data, timeout)
        remaining = None if timeout is None else timeout - (time.monotonic() - began)
        return state_of(await self._bus.wait_for_saga(id, remaining))

    async def get_saga(self, id: str) -> SagaState:
        """Returns the current state of a saga. `SAGA_NOT_FOUND`: it was never started, or its states were deleted."""
        return state_of(await self._bus.get_saga(id))

    async def list_sagas(
        self, *, since: Seconds | None = None, unfinished: bool = False, stuck: bool = False
    ) -> Sequence[SagaState]:
        """Lists sagas without their inputs and results. With `since`, only those that changed within that time."""
        age = None if since is None else seconds(since, "since")
        return [state_of(saga) for saga in await self._bus.list_sagas(age, bool(unfinished), bool(stuck))]

    async def retry_saga(self, seen: SagaState, reason: str) -> SagaState:
        """Retries the current step now. `SAGA_CONFLICT`: the saga has moved on. `SAGA_BUSY`: an attempt is running."""
        return state_of(await self._bus.intervene(seen.id, seen.next, seen.details.position, reason, skips=False))

    async def skip_saga_step(self, seen: SagaState, reason: str) -> SagaState:
        """Skips the current compensation. It fails like `retry_saga`."""
        return state_of(await self._bus.intervene(seen.id, seen.next, seen.details.position, reason, skips=True))

    async def start(self) -> None:
        """Starts the handlers registered since the last call. When it returns, requests and messages reach them.

        It waits out an outage of the cluster, unless the bus has a `start_timeout`.
        """
        started = self._started.setdefault(os.getpid(), {})
        for key, handler in list(self._handlers.items()):
            if key not in started:
                started[key] = handler.start()
        await self._bus.start()

    async def run(self) -> None:
        """Starts the handlers, runs until `stop` or cancellation, and closes the bus."""
        async with self:
            await self._bus.stopping()

    def stop(self) -> None:
        """Takes no more work, and ends `run`. A handler may call this."""
        self._bus.stop()

    async def close(self) -> None:
        """Stops, and waits up to `shutdown_timeout` for running handlers."""
        try:
            await self._bus.close()
        finally:
            for handler in list(self._started.get(os.getpid(), {}).values()):
                await handler.close()

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _result(self, id: str, returns: Any, has_result: bool, timeout: float | None) -> Any:
        try:
            data = await self._bus.task_result(id, has_result, timeout)
        except QuorateError as error:
            if error.reason == "DEADLINE_EXCEEDED":
                raise TimeoutError(error.message) from None
            if error.reason != "TASK_FAILED":
                raise
            raise TaskError(error.reason, error.message, metadata=error.metadata) from None
        return from_json(data, returns)

    def _register(
        self,
        kind: Kind,
        name: str,
        handler: Callable[..., object],
        options: HandlerOptions,
        result: bool | Literal["annotated"] = False,
    ) -> BusHandler:
        self._bus.check_name(name)
        if (kind, name) in self._handlers:
            raise ValueError(f"there is a handler for the {kind} {name!r} already")
        self._handlers[kind, name] = BusHandler(self, kind, name, handler, options, result)
        return self._handlers[kind, name]

    def _register_step(
        self, kind: Kind, name: str, handler: Callable[..., object], concurrency: int | None, retry: Retry | None
    ) -> None:
        options = HandlerOptions(concurrency=concurrency)
        self._register(kind, name, handler, options if retry is None else {**options, "retry": retry})

    async def _start_saga(self, saga: Saga, id: str, data: object, timeout: float | None) -> None:
        with call_span("send", f"{self._name}.sagas"):
            attributes = with_trace({})
            trace = attributes.get("traceparent", ""), attributes.get("tracestate", "")
            await self._bus.start_saga(definition_of(saga), id, to_json(data).decode(), trace, timeout)


class Bus(_Context[AsyncBus]):
    __doc__ = AsyncBus.__doc__
    register_request_handler = _forward(AsyncBus.register_request_handler)
    register_event_handler = _forward(AsyncBus.register_event_handler)
    register_task_handler = _forward(AsyncBus.register_task_handler)
    register_action_handler = _forward(AsyncBus.register_action_handler)
    register_compensate_handler = _forward(AsyncBus.register_compensate_handler)
    create_saga = _forward(AsyncBus.create_saga)
    start_saga = _blocking(AsyncBus.start_saga)
    execute_saga = _blocking(AsyncBus.execute_saga)
    get_saga = _blocking(AsyncBus.get_saga)
    list_sagas = _blocking(AsyncBus.list_sagas)
    retry_saga = _blocking(AsyncBus.retry_saga)
    skip_saga_step = _blocking(AsyncBus.skip_saga_step)
    send_request = _blocking(AsyncBus.send_request)
    publish_event = _blocking(AsyncBus.publish_event)
    submit_task = _blocking(AsyncBus.submit_task)
    schedule_task = _blocking(AsyncBus.schedule_task)
    task_status = _blocking(AsyncBus.task_status)
    wait_for_task = _blocking(AsyncBus.wait_for_task)
    task_result = _blocking(AsyncBus.task_result)
    cancel_task = _blocking(AsyncBus.cancel_task)
    start = _blocking(AsyncBus.start)
    stop = _forward(AsyncBus.stop)
    close = _blocking(AsyncBus.close)

    @overload
    def task[**P, R](self, function: Callable[P, Awaited[R]], /) -> Task[P, R, Awaited[R]]: ...
    @overload
    def task[**P, R](self, function: Callable[P, R], /) -> Task[P, R]: ...
    @overload
    def task(self, /, *, name: str | None = None, **options: Unpack[HandlerOptions]) -> TaskDecorator: ...
    def task(self, function: Any = None, /, *, name: str | None = None, **options: Unpack[HandlerOptions]) -> Any:
        """Makes a function a task, as `@bus.task` or `@bus.task(attempts=8)`; see `AsyncBus.task`."""
        decorate = functools.partial(Task, self._inner, name=name, options=options)
        return decorate if function is None else decorate(function)

    def use[M: Middleware](self, middleware: M) -> M:
        """Runs `middleware(call, proceed)` around every handler; see `AsyncBus.use`."""
        return self._inner.use(middleware)

    def run(self) -> None:
        """Starts the handlers, runs until `stop`, Ctrl-C or SIGTERM, and closes the bus."""
        with stop_on_signal(self.stop):
            wait(self._inner.run())


def _sent(span: Any, message_id: str, duplicate: bool) -> SentId:
    note_message_id(span, message_id)
    sent = SentId(message_id)
    sent.duplicate = duplicate
    return sent


def _checked(timeout: float | None) -> float | None:
    if timeout is not None:
        check_range("timeout", timeout, 0.001, 86_400)
    return timeout
