"""Typed tasks: the functions that `@bus.task` has decorated, and the handles of their submissions."""

import functools
from collections.abc import Callable, Coroutine, Mapping
from datetime import datetime
from typing import Any, Concatenate, Protocol, TypedDict, Unpack, cast, overload

from ._bus_handler import BusHandler, HandlerOptions
from ._errors import QuorateError, check_keys
from ._message import Seconds
from ._message_status import Cancellation, MessageState, MessageStatus
from ._schedules import ScheduleTiming
from ._sync import wait
lazy from . import v1
lazy from ._bus import AsyncBus


class SentId(str):
    """The message id of a task or an event that was sent.

    Attributes:
        duplicate: One with the same `deduplication_id` was stored already, perhaps by a retry within this call. The id
            is then that of the stored one.
    """

    duplicate = False


class TaskError(QuorateError):
    """A task has ended without a result. The reason is `TASK_FAILED`."""

    @property
    def state(self) -> MessageState:
        """One of "dead", "cancelled", "expired" and "unknown"."""
        return cast("MessageState", self.metadata["state"])

    @property
    def cause(self) -> str:
        """The error of the task's last attempt. Empty: none is known."""
        return self.metadata["cause"]


class SubmitOptions(TypedDict, total=False):
    """The options of a submission, which `AsyncBus.submit_task` describes."""

    priority: int
    delay: Seconds | datetime | None
    expire: Seconds | datetime | None
    key: str
    deduplication_id: str | None
    attributes: Mapping[str, str] | None
    timeout: float | None


class TaskSchedule(ScheduleTiming, total=False):
    """The timing of a task's schedule, with the `priority` and the `key` of its submissions."""

    priority: int
    key: str


class AsyncTaskHandle[R]:
    """A submitted task.

    Attributes:
        id: The task's message id, from which `task.handle(id)` makes a handle in any process.
        duplicate: See `SentId`.
    """

    def __init__(self, bus: AsyncBus, handler: BusHandler, id: str) -> None:
        self._bus, self._handler = bus, handler
        self.id = str(id)
        self.duplicate = isinstance(id, SentId) and id.duplicate

    async def result(self, timeout: float | None = None) -> R:
        """Waits until the task is done, and returns its result. It fails as `AsyncBus.task_result` does."""
        signature = self._handler.signature
        if not signature.declares_result:
            raise TypeError(f"the task {self._handler.name!r} stores no result, because it has no return annotation")
        return cast("R", await self._bus._result(self.id, signature.result_type, signature.has_result, timeout))

    async def status(self) -> MessageStatus:
        """Returns the task's state."""
        return await self._bus.task_status(self.id)

    async def cancel(self, *, even_if_running: bool = False) -> Cancellation:
        """Cancels the task; see `AsyncBus.cancel_task`."""
        return await self._bus.cancel_task(self.id, even_if_running=even_if_running)


class TaskHandle[R]:
    __doc__ = AsyncTaskHandle.__doc__

    def __init__(self, inner: AsyncTaskHandle[R]) -> None:
        self._inner, self.id, self.duplicate = inner, inner.id, inner.duplicate

    def result(self, timeout: float | None = None) -> R:
        """Waits until the task is done, and returns its result. It fails as `Bus.task_result` does."""
        return wait(self._inner.result(timeout))

    def status(self) -> MessageStatus:
        """Returns the task's state."""
        return wait(self._inner.status())

    def cancel(self, *, even_if_running: bool = False) -> Cancellation:
        """Cancels the task; see `Bus.cancel_task`."""
        return wait(self._inner.cancel(even_if_running=even_if_running))


class _Task[**P, R, C]:
    """`P` are the function's parameters, `R` is the task's result, and `C` is what a direct call returns."""

    def __init__(self, bus: AsyncBus, function: Callable[P, C], name: str | None, options: HandlerOptions) -> None:
        if not callable(function):
            raise TypeError(f"a task must be a function, not {function!r:.80}; to name it, write @bus.task(name=...)")
        # The function's own attributes aren't copied, because they could replace the task's methods.
        functools.update_wrapper(self, function, updated=())
        self.name: str = function.__name__ if name is None else name
        self._bus, self._function = bus, function
        self._handler = bus._register("task", self.name, function, options, result="annotated")

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> C:
        """Calls the function here and now, without the bus."""
        return self._function(*args, **kwargs)

    def _handle(self, id: str) -> AsyncTaskHandle[R]:
        return AsyncTaskHandle(self._bus, self._handler, id)

    async def _submit(self, given: tuple[object, ...], options: SubmitOptions) -> AsyncTaskHandle[R]:
        check_keys("option", options, SubmitOptions)
        return self._handle(await self._bus.submit_task(self.name, self._handler.signature.payload(given), **options))

    async def _schedule(self, schedule: str, given: tuple[object, ...], timing: TaskSchedule) -> v1.Schedule:
        return await self._bus.schedule_task(schedule, self.name, self._handler.signature.payload(given), **timing)


class AsyncTask[**P, R, C = R](_Task[P, R, C]):
    """A function that `@bus.task` has made a task. Calling it runs it directly; `submit` hands it to a worker."""

    @overload
    async def submit(self: Callable[[], object], /, **options: Unpack[SubmitOptions]) -> AsyncTaskHandle[R]: ...
    @overload
    async def submit[A](
        self: Callable[Concatenate[A, ...], object], argument: A, /, **options: Unpack[SubmitOptions]
    ) -> AsyncTaskHandle[R]: ...
    async def submit(self: Any, /, *given: object, **options: Any) -> Any:
        """Submits the task with its argument, if it takes one. The options are those of `AsyncBus.submit_task`."""
        return await self._submit(given, options)

    @overload
    async def schedule(self: Callable[[], object], schedule: str, /, **timing: Unpack[TaskSchedule]) -> v1.Schedule: ...
    @overload
    async def schedule[A](
        self: Callable[Concatenate[A, ...], object], schedule: str, argument: A, /, **timing: Unpack[TaskSchedule]
    ) -> v1.Schedule: ...
    async def schedule(self: Any, schedule: str, /, *given: object, **timing: Any) -> Any:
        """Has the broker submit the task at each occurrence of a schedule; see `AsyncBus.schedule_task`."""
        return await self._schedule(schedule, given, timing)

    def handle(self, id: str) -> AsyncTaskHandle[R]:
        """Returns the handle of a task that any process has submitted."""
        return self._handle(id)


class Task[**P, R, C = R](_Task[P, R, C]):
    __doc__ = AsyncTask.__doc__

    @overload
    def submit(self: Callable[[], object], /, **options: Unpack[SubmitOptions]) -> TaskHandle[R]: ...
    @overload
    def submit[A](
        self: Callable[Concatenate[A, ...], object], argument: A, /, **options: Unpack[SubmitOptions]
    ) -> TaskHandle[R]: ...
    def submit(self: Any, /, *given: object, **options: Any) -> Any:
        """Submits the task with its argument, if it takes one. The options are those of `Bus.submit_task`."""
        return TaskHandle(wait(self._submit(given, options)))

    @overload
    def schedule(self: Callable[[], object], schedule: str, /, **timing: Unpack[TaskSchedule]) -> v1.Schedule: ...
    @overload
    def schedule[A](
        self: Callable[Concatenate[A, ...], object], schedule: str, argument: A, /, **timing: Unpack[TaskSchedule]
    ) -> v1.Schedule: ...
    def schedule(self: Any, schedule: str, /, *given: object, **timing: Any) -> Any:
        """Has the broker submit the task at each occurrence of a schedule; see `Bus.schedule_task`."""
        return wait(self._schedule(schedule, given, timing))

    def handle(self, id: str) -> TaskHandle[R]:
        """Returns the handle of a task that any process has submitted."""
        return TaskHandle(self._handle(id))


type Awaited[R] = Coroutine[Any, Any, R]


class AsyncTaskDecorator(Protocol):
    @overload
    def __call__[**P, R](self, function: Callable[P, Awaited[R]], /) -> AsyncTask[P, R, Awaited[R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> AsyncTask[P, R]: ...


class TaskDecorator(Protocol):
    @overload
    def __call__[**P, R](self, function: Callable[P, Awaited[R]], /) -> Task[P, R, Awaited[R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> Task[P, R]: ...
