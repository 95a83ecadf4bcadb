"""The handler of a bus's request, event, task or saga step: its arguments and its own settings."""

import functools
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, TypedDict
lazy import inspect

from . import _core
from ._errors import PermanentError, check_keys, check_range
from ._handler import Handler, check_limits
from ._middleware import around_coroutine, around_function
from ._payload import from_json, to_json
from ._retry import Retry, in_seconds
from ._saga import SagaCall
from ._signature import Signature
lazy from ._bus import AsyncBus

Kind = Literal["request", "event", "task", "action", "compensation"]

# The destinations in the spans of handlers. That of a request is its name.
_TOPICS = {"event": "events", "task": "tasks", "action": "sagas", "compensation": "sagas"}


class HandlerOptions(TypedDict, total=False):
    """The settings of one handler of a bus.

    Attributes:
        concurrency: The most calls at a time. By default, the bus's.
        timeout: After this time, a call counts as failed, and a coroutine is cancelled.
        attempts: 1 to 1,000. Unlike the bus's setting, it changes an existing subscription when the handler starts.
        retry: The backoff between the attempts. It changes a subscription as `attempts` does.
        spare_slots: See `AsyncSubscriber.run`.
        isolation_timeout: See `AsyncSubscriber.run`.
    """

    concurrency: int | None
    timeout: float | None
    attempts: int
    retry: Retry
    spare_slots: int
    isolation_timeout: float | None


@dataclass(frozen=True)
class BusCall:
    """The optional second argument of the handler of an event or a task. Middleware gets one for every handler.

    Comparisons and hashes of calls consider only the first four attributes.

    Attributes:
        message_id: An idempotency key: it is the same in every attempt, and is what `submit_task` has returned. For a
            saga's step it is `SagaCall.key`, and for a request it is empty.
        attempt: 1 for the first attempt.
        key: The task's ordering key, or "".
        last_error: The error of the previous attempt, if any.
        planned_time: The time for which a schedule planned this task, in UTC, or `None` without a schedule. It stays
            the same however late the task runs. After `client.schedules.run`, it is the time of that call.
        kind: The kind of the handler.
        name: The name of the task, event, request, action or compensation.
        attributes: The sender's attributes.
        attempts_left: The attempts that remain if this one fails. `None` if there is no limit, and for requests and
            steps.
    """

    message_id: str
    attempt: int
    key: str = ""
    last_error: str = ""
    _delivery: _core.MessageCall | None = field(default=None, repr=False, compare=False)
    planned_time: datetime | None = field(default=None, compare=False, kw_only=True)
    kind: Kind = field(default="task", compare=False, kw_only=True)
    name: str = field(default="", compare=False, kw_only=True)
    attributes: Mapping[str, str] = field(default_factory=dict, compare=False, kw_only=True)
    attempts_left: int | None = field(default=None, compare=False, kw_only=True)

    @property
    def lease_lost(self) -> bool:
        """True if the task was cancelled, or another worker may get the message, as after the handler's timeout."""
        return self._delivery is not None and self._delivery.lease_lost


class BusHandler:
    """A registered function. The JSON of its argument and of its result is converted in its own thread or task.

    `result` says whether a task stores its result. With "annotated", the function's return annotation decides.
    """

    def __init__(
        self,
        bus: AsyncBus,
        kind: Kind,
        name: str,
        function: Callable[..., Any],
        options: HandlerOptions,
        result: bool | Literal["annotated"],
    ) -> None:
        check_keys("handler option", options, HandlerOptions)
        calls = bus._concurrency if (own := options.get("concurrency")) is None else own
        spare_slots = options.get("spare_slots", 0)
        check_limits(calls, options.get("timeout"), spare_slots, options.get("isolation_timeout"))
        check_range("attempts", options.get("attempts", 1), 1, 1_000)
        self._options = {**options, "concurrency": calls}
        if "retry" in options:
            self._options["retry"] = in_seconds(options["retry"])

        # Through this reference, the handler's threads keep a running bus alive until its client closes it.
        self._owner = bus
        self.name, self._kind, self._function, self._threads = name, kind, function, calls + spare_slots
        self._result, self._has_result = result, False
        self.signature = Signature(function, kind)
        if result == "annotated":
            self.signature.check_call_type(BusCall)
            # A decorator runs before the rest of its module. `start` fails if a name is still undefined then.
            with suppress(NameError):
                self._resolve_types()
        else:
            self._resolve_types()

    def start(self) -> Handler:
        self._resolve_types()
        bus, name = self._owner, f"{self._kind} {self.name}"
        function = self._await if inspect.iscoroutinefunction(self._function) else self._run
        self._handler = Handler(
            bus._client._core,
            function,
            self._threads,
            name,
            self._prepare,
            self._encode,
            bus.stop,
            bus._label_attribute,
        )
        bus._bus.register(self._kind, self.name, {**self._options, "has_result": self._has_result}, self._handler.core)
        return self._handler

    def _resolve_types(self) -> None:
        self._type = self.signature.payload_type
        self._has_result = self.signature.has_result if self._result == "annotated" else bool(self._result)

    def _prepare(self, fields: tuple[bytes, dict[str, str], Any]) -> tuple[str, Mapping[str, str], tuple[object, ...]]:
        return f"{self._owner._name}.{_TOPICS.get(self._kind, self.name)}", fields[1], fields

    def _run(self, data: bytes, attributes: dict[str, str], source: Any) -> object:
        if not (chain := tuple(self._owner._middleware)):
            return self._call(data, attributes, source)
        handler = functools.partial(self._call, data, attributes, source)
        return around_function(chain, self._bus_call(attributes, source), handler, self._handler._serving_loop)

    async def _await(self, data: bytes, attributes: dict[str, str], source: Any) -> object:
        if not (chain := tuple(self._owner._middleware)):
            return await self._call(data, attributes, source)
        handler = functools.partial(self._call, data, attributes, source)
        return await around_coroutine(chain, self._bus_call(attributes, source), handler)

    def _call(self, data: bytes, attributes: dict[str, str], source: Any) -> Any:
        if self.signature.arguments == 0:
            return self._function()
        payload = from_json(data, self._type)
        if self.signature.arguments == 1:
            return self._function(payload)
        is_step = self._kind in ("action", "compensation")
        return self._function(payload, _saga_call(*source) if is_step else self._bus_call(attributes, source))

    def _bus_call(self, attributes: dict[str, str], source: Any) -> BusCall:
        named = functools.partial(BusCall, kind=self._kind, name=self.name)
        match self._kind:
            case "request":
                return named("", 1, attributes=attributes)
            case "action" | "compensation":
                step = _saga_call(*source)
                return named(step.key, step.attempt)
            case _:
                id, attempt, key, error, planned_time, own, left = source.fields()
                return named(
                    id, attempt, key, error, source, planned_time=planned_time, attributes=own, attempts_left=left
                )

    def _encode(self, result: object) -> bytes:
        if self._kind in ("request", "action"):
            return to_json(result)
        try:
            return to_json(result) if self._has_result else b""
        except (TypeError, ValueError, RecursionError) as error:
            raise PermanentError(f"the result can't be written as JSON: {error}") from error


def _saga_call(saga_id: str, key: str, attempt: int, results: Mapping[str, str], until: float) -> SagaCall:
    return SagaCall(saga_id, key, attempt, results, time.monotonic() + (until - time.time()))
