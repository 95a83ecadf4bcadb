"""The handler of a bus's request, event, task or saga step: its arguments and its own settings."""

import time
import typing
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, TypedDict
lazy import annotationlib
lazy import inspect

from . import _core
from ._errors import check_keys, check_range
from ._handler import Handler, check_limits
from ._payload import from_json, to_json
from ._retry import Retry, in_seconds
from ._saga import SagaCall
lazy from ._bus import AsyncBus

Kind = Literal["request", "event", "task", "action", "compensation"]

# The spans of handlers are named after these topics, and those of requests after the request.
_TOPICS = {"event": "events", "task": "tasks", "action": "sagas", "compensation": "sagas"}


class HandlerOptions(TypedDict, total=False):
    """The settings of one handler of a bus.

    Attributes:
        concurrency: The most calls at a time. By default, the bus's.
        timeout: After this time, a call counts as failed, and a coroutine is cancelled.
        attempts: 1 to 1,000. Unlike the bus's setting, it changes an existing subscription when the handler starts.
        retry: The pauses between the attempts. It changes a subscription as `attempts` does.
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
    """The optional second argument of the handler of an event or a task.

    Attributes:
        message_id: An idempotency key: it is the same in every attempt, and is what `submit_task` has returned.
        attempt: 1 for the first attempt.
        key: The task's ordering key, or "".
        last_error: The error of the previous attempt, if any.
        planned_time: The time for which a schedule planned this task, in UTC, or `None` without a schedule. It stays
            the same however late the task runs. After `client.schedules.run`, it is the time of that call. Comparisons
            and hashes of calls ignore it.
    """

    message_id: str
    attempt: int
    key: str = ""
    last_error: str = ""
    _delivery: _core.MessageCall | None = field(default=None, repr=False, compare=False)
    planned_time: datetime | None = field(default=None, compare=False, kw_only=True)

    @property
    def lease_lost(self) -> bool:
        """True if the task was cancelled, or another worker may get the message, as after the handler's timeout."""
        return self._delivery is not None and self._delivery.lease_lost


class BusHandler:
    """A registered function. The JSON of its argument and of its result is converted in its own thread or task."""

    def __init__(
        self, bus: AsyncBus, kind: Kind, name: str, function: Callable[..., object], options: HandlerOptions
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
        self._kind, self._name, self._function, self._threads = kind, name, function, calls + spare_slots
        self._is_step = kind in ("action", "compensation")
        try:
            # Annotations may name types that are imported only for type checkers.
            signature = inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
        except ValueError:  # Some built-in functions have no signature.
            self._takes_call, self._type = False, None
            return
        self._takes_call = kind != "request" and _takes_call(signature, self._is_step)
        # This raises `TypeError` if the handler can't be called.
        signature.bind(*[None] * (2 if self._takes_call else 1))
        self._type = _payload_type(function, signature)

    def start(self) -> Handler:
        span_name = f"{self._owner._name}.{_TOPICS.get(self._kind, self._name)}"

        def prepare(fields: tuple[bytes, dict[str, str], Any]) -> tuple[str, Mapping[str, str], tuple[object, ...]]:
            data, attributes, call = fields
            payload = from_json(data, self._type)
            if not self._takes_call:
                return span_name, attributes, (payload,)
            return span_name, attributes, (payload, _saga_call(*call) if self._is_step else _bus_call(call))

        bus, name = self._owner, f"{self._kind} {self._name}"
        handler = Handler(bus._client._core, self._function, self._threads, name, prepare, self._encode, bus.stop)
        bus._bus.register(self._kind, self._name, self._options, handler.core)
        return handler

    def _encode(self, result: object) -> object:
        if self._kind == "request":
            return to_json(result), {}
        return to_json(result).decode() if self._kind == "action" else ""


def _bus_call(call: _core.MessageCall) -> BusCall:
    message_id, attempt, key, last_error, planned_time = call.fields()
    return BusCall(message_id, attempt, key, last_error, call, planned_time=planned_time)


def _saga_call(saga_id: str, key: str, attempt: int, results: Mapping[str, str], until: float) -> SagaCall:
    return SagaCall(saga_id, key, attempt, results, time.monotonic() + (until - time.time()))


def _takes_call(signature: inspect.Signature, is_step: bool) -> bool:
    """Returns true if a handler has a second required parameter. That of a step may also be an optional `call`."""
    positional = [it for it in signature.parameters.values() if it.kind <= it.POSITIONAL_OR_KEYWORD]
    if len(positional) < 2:
        return False
    return positional[1].default is inspect.Parameter.empty or (is_step and positional[1].name == "call")


def _payload_type(handler: Callable[..., object], signature: inspect.Signature) -> Any:
    """Returns the annotation of the handler's first parameter, or `None`."""
    annotation = next(iter(signature.parameters.values())).annotation
    if annotation is inspect.Parameter.empty:
        return None

    # Only this annotation is resolved: the others may name types that are imported only for type checkers.
    def holder() -> None: ...

    holder.__annotations__ = {"payload": annotation}
    function = inspect.unwrap(getattr(handler, "func", handler))
    namespace = getattr(function, "__globals__", None) or getattr(inspect.getmodule(function), "__dict__", {})
    return typing.get_type_hints(holder, namespace)["payload"]
