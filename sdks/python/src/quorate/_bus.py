"""The bus: requests, events, tasks and sagas by name, in JSON. docs/clients/bus-protocol.md specifies it."""

import asyncio
import inspect
import re
import time
import typing
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Self

from . import v1
from ._admin import DeadLetter, Retry
from ._credentials import log
from ._errors import QuorateError, check_range, error_for
from ._handler import Handler
from ._message import Message, Payload, Seconds, duration, seconds
from ._payload import from_json, to_json
from ._requests import AsyncReplier
from ._saga import Saga, SagaState, Step, state_of
from ._saga_worker import StepWorker
from ._subscriber import AsyncSubscriber
from ._tracing import with_trace
from ._waiting import Tasks

if TYPE_CHECKING:
    from ._client import AsyncClient

# Messages prefetched per concurrent handler call. More would withhold work from idle processes.
_PREFETCH = 4
_RESTART_SECONDS = 1
# Calls of `execute_saga` that wait at the broker. Further ones take turns, so that they don't crowd out the workers.
_WAITING_MAX = 100
_WAIT_SECONDS = 2


class AsyncBus:
    """Requests, events, tasks and sagas between the services of a system. From `client.bus`.

    A handler takes one argument: the payload, converted to the type of its annotation, such as a dataclass or a
    Pydantic model. A handler that isn't a coroutine function runs in a thread. A `with` block starts the handlers, and
    closes the bus at its end.
    """

    def __init__(
        self,
        client: "AsyncClient",
        name: str,
        service: str,
        concurrency: int,
        attempts: int,
        retry: Retry,
        partitions: int,
        shutdown_timeout: float,
    ) -> None:
        check_range("concurrency", concurrency, 1, 10_000)
        self._client, self._name, self._service = client, _checked(name), _checked(service)
        self._cluster = client._cluster
        self._concurrency, self._attempts, self._retry = concurrency, attempts, retry
        self._partitions, self._shutdown_timeout = partitions, shutdown_timeout
        self._handlers: dict[tuple[str, str], tuple[Handler, Any]] = {}
        self._started: set[tuple[str, str]] = set()
        # The id of each topic when it was last set up, and the subscriptions known to exist on it.
        self._topic_ids: dict[str, int] = {}
        self._subscriptions: dict[str, int] = {}
        self._consumers: dict[tuple[str, str], AsyncSubscriber | AsyncReplier] = {}
        self._workers: dict[tuple[str, str], StepWorker] = {}
        self._taking = Tasks()
        self._waiting = asyncio.Semaphore(_WAITING_MAX)
        self._setup = asyncio.Lock()
        self._stopping = asyncio.Event()
        self._tasks = Tasks()

    def register_request_handler(self, name: str, handler: Callable[[Any], object]) -> None:
        """Answers `send_request` with the handler's result."""
        self._register("request", name, handler)

    def register_event_handler(self, name: str, handler: Callable[[Any], object]) -> None:
        """Handles every event of this name from the service's first start on. The service's instances share them."""
        self._register("event", name, handler)

    def register_task_handler(self, name: str, handler: Callable[[Any], object]) -> None:
        """Handles tasks of this name. Each goes to one of the programs that have a handler."""
        self._register("task", name, handler)

    def register_action_handler(self, name: str, handler: Callable[..., object]) -> None:
        """Runs an action of sagas. The handler takes the saga's input, and optionally a `SagaCall`.

        It may be called more than once for a step, with the same `call.key`. Later steps get its result. At the step's
        timeout, a coroutine is cancelled. A thread can't be: it must keep to `call.remaining()` itself.
        """
        self._register_step("action", name, f"do:{name}", handler)

    def register_compensate_handler(self, name: str, handler: Callable[..., object]) -> None:
        """Undoes an action of sagas, like `register_action_handler`.

        It is called until it succeeds, and also if there is nothing to undo: a failed action may have had no effect.
        """
        self._register_step("compensation", name, f"undo:{name}", handler)

    async def send_request(self, name: str, data: object, *, returns: Any = None, timeout: float = 5) -> Any:
        """Sends a request, which is executed at most once. Returns the reply, converted to the type `returns`."""
        reply = await self._client.request(f"{self._name}.{_checked(name)}", to_json(data), timeout=timeout)
        return from_json(reply.data, returns)

    async def publish_event(self, name: str, data: object) -> None:
        """Publishes an event to every service that has a handler for it."""
        await self._publish("event", name, Message(to_json(data), attributes={"event": _checked(name)}))

    async def submit_task(
        self, name: str, data: object, *, priority: int = 0, delay: Seconds | datetime | None = None
    ) -> None:
        """Submits a task, which waits until a handler runs. Tasks with a higher `priority`, up to 9, come first."""
        message = Message(to_json(data), attributes={"task": _checked(name)}, priority=priority, delay=delay)
        await self._publish("task", name, message)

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
            check_range(f"timeout of {step.action!r}", seconds(step.timeout), 0.001, 12 * 3600)
        for step in saga.steps[:-1]:
            if step.undo is None:
                log.warning("step %s of saga %s has no compensation, so nothing undoes it", step.action, name)
        return saga

    async def start_saga(self, saga: Saga, id: str, data: object = None) -> None:
        """Starts a saga with an input, unless one with this id exists. It continues even if this program stops."""
        steps = [
            v1.SagaStep(
                action=it.action, compensation=it.undo or "", attempts=it.attempts, timeout=duration(it.timeout)
            )
            for it in saga.steps
        ]
        trace = with_trace({})
        request = v1.StartSagaRequest(
            bus=self._name,
            id=id,
            name=saga.name,
            steps=steps,
            input=to_json(data).decode(),
            deadline=duration(saga.deadline),
            traceparent=trace.get("traceparent", ""),
            tracestate=trace.get("tracestate", ""),
        )
        await self._ensure_topic("saga")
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
            request.changed_since.FromDatetime(datetime.fromtimestamp(max(time.time() - seconds(since), 0), UTC))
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
        for key, worker in list(self._workers.items()):
            await self._ensure_topic("saga")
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

    async def run(self) -> None:
        """Starts the handlers, runs until `stop` or cancellation, and closes the bus."""
        async with self:
            await self._stopping.wait()

    def stop(self) -> None:
        """Takes no more work, and ends `run`. A handler may call this."""
        self._stopping.set()
        for consumer in self._consumers.values():
            consumer.stop()
        for worker in self._workers.values():
            worker.stop()

    async def close(self) -> None:
        """Stops, and waits up to `shutdown_timeout` for running handlers."""
        self.stop()
        await asyncio.gather(self._close_workers(), *(consumer.close() for consumer in self._consumers.values()))
        await self._tasks.cancel()
        for handler, _ in self._handlers.values():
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

    def _register(self, kind: str, name: str, handler: Callable[[Any], object]) -> None:
        if (kind, _checked(name)) in self._handlers:
            raise ValueError(f"there is a handler for the {kind} {name!r} already")
        self._handlers[kind, name] = Handler(handler, self._concurrency), _payload_type(handler)

    def _register_step(self, kind: str, name: str, step: str, handler: Callable[..., object]) -> None:
        if (kind, _checked(name)) in self._workers:
            raise ValueError(f"there is a handler for the {kind} {name!r} already")
        cluster, input_type = self._cluster, _payload_type(handler, has_one_argument=False)
        self._workers[kind, name] = StepWorker(cluster, self._name, step, handler, input_type, self._concurrency)

    async def _take_steps(self, worker: StepWorker, kind: str, name: str) -> None:
        """Runs a worker of sagas. After a failure it restarts it, and recreates a deleted topic."""
        while not self._stopping.is_set():
            try:
                await self._ensure_topic("saga")
                await worker.run()
            except QuorateError as error:
                log.warning("restarting the handler of %s %s after %s", kind, name, error)
                if error.reason == "TOPIC_NOT_FOUND":
                    self._topic_ids.clear()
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

    async def _publish(self, kind: str, name: str, message: Message) -> None:
        for is_last in (False, True):
            try:
                # A task's subscription must exist first, or a task submitted before the first worker would be lost.
                await (self._ensure_subscription(kind, name) if kind == "task" else self._ensure_topic(kind))
                await self._client.publish(f"{self._name}.{kind}s", message)
                return
            except QuorateError as error:
                if is_last or error.reason != "TOPIC_NOT_FOUND" or error.maybe_executed:
                    raise
                self._topic_ids.clear()

    async def _ensure_topic(self, kind: str) -> int:
        cluster, name = self._cluster, f"{self._name}.{kind}s"
        async with self._setup:
            if name not in cluster.topics or cluster.topics[name].topic_id != self._topic_ids.get(kind):
                for topic in (f"{self._name}.failed", name):
                    keyed = topic.endswith(".sagas")
                    await self._client.topics.create(topic, partitions=self._partitions, keyed=keyed, if_missing=True)
                await cluster.refresh()
                self._topic_ids[kind] = (await cluster.topic(name)).topic_id
            return self._topic_ids[kind]

    async def _ensure_subscription(self, kind: str, name: str) -> str:
        subscription = f"{self._name}.task.{name}" if kind == "task" else f"{self._name}.{self._service}.on.{name}"
        topic_id = await self._ensure_topic(kind)
        async with self._setup:
            if self._subscriptions.get(subscription) != topic_id:
                await self._client.subscriptions.create(
                    subscription,
                    f"{self._name}.{kind}s",
                    filter=f'attributes.{kind} == "{name}"',
                    retry=self._retry,
                    dead_letter=DeadLetter(f"{self._name}.failed", self._attempts),
                    if_missing=True,
                )
                self._subscriptions[subscription] = topic_id
        return subscription

    async def _call(self, kind: str, name: str, payload: Payload) -> Any:
        handler, payload_type = self._handlers[kind, name]
        return await handler(from_json(payload.data, payload_type))

    async def _open(self, kind: str, name: str) -> None:
        async def answer(request: Payload) -> bytes:
            return to_json(await self._call(kind, name, request))

        consumer: AsyncReplier | AsyncSubscriber
        if kind == "request":
            consumer = self._client.replier(f"{self._name}.{name}", shutdown_timeout=self._shutdown_timeout)
            self._consumers[kind, name] = consumer
            await consumer.start(answer, self._concurrency)
        else:
            consumer = self._client.subscriber(
                await self._ensure_subscription(kind, name),
                outstanding_messages=_PREFETCH * self._concurrency,
                shutdown_timeout=self._shutdown_timeout,
            )
            self._consumers[kind, name] = consumer
            await consumer.start()
        if self._stopping.is_set():
            await consumer.close()

    async def _supervise(self, kind: str, name: str) -> None:
        """Runs a handler's consumer. After a failure it restarts it, and recreates what was deleted."""

        async def handle(delivery: Payload) -> None:
            await self._call(kind, name, delivery)

        is_open = True
        while not self._stopping.is_set():
            try:
                if not is_open:
                    await self._open(kind, name)
                consumer = self._consumers[kind, name]
                await (
                    consumer._wait() if isinstance(consumer, AsyncReplier) else consumer.run(handle, self._concurrency)
                )
            except QuorateError as error:
                log.warning("restarting the handler of %s %s after %s", kind, name, error)
                self._topic_ids.clear()
                self._subscriptions.clear()
            is_open = False
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), _RESTART_SECONDS)


def _checked(name: str) -> str:
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9._-]{0,248}", name):
        text = f"{name!r} isn't a letter followed by up to 248 letters, digits, dots, underscores and hyphens"
        raise error_for("INVALID_NAME", text)
    return name


def _payload_type(handler: Callable[..., object], *, has_one_argument: bool = True) -> Any:
    """Returns the annotation of the handler's first parameter, or `None`."""
    try:
        signature = inspect.signature(handler)
    except ValueError:  # Some built-in functions have no signature.
        return None
    (signature.bind if has_one_argument else signature.bind_partial)(None)
    annotation = next(iter(signature.parameters.values())).annotation
    if annotation is inspect.Parameter.empty:
        return None

    # Only this annotation is resolved: the others may name types that are imported only for type checkers.
    def holder() -> None: ...

    holder.__annotations__ = {"payload": annotation}
    function = inspect.unwrap(getattr(handler, "func", handler))
    namespace = getattr(function, "__globals__", None) or getattr(inspect.getmodule(function), "__dict__", {})
    return typing.get_type_hints(holder, namespace)["payload"]
