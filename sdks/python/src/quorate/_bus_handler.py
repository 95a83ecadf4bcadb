"""The handler of a bus's request, event or task: its arguments and its own settings."""

import annotationlib
import inspect
import typing
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, TypedDict

from . import v1
from ._admin import DeadLetter, Retry, SubscriptionSettings, retry_policy
from ._delivery import AsyncDelivery
from ._errors import check_range
from ._handler import Handler, limited
from ._message import Payload
from ._payload import from_json, to_json
from ._worker import WorkerLimits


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
    _delivery: AsyncDelivery | None = field(default=None, repr=False, compare=False)
    planned_time: datetime | None = field(default=None, compare=False, kw_only=True)

    @property
    def lease_lost(self) -> bool:
        """True if the task was cancelled, or another worker may get the message, as after the handler's timeout."""
        return self._delivery is not None and self._delivery.lease_lost


class BusHandler:
    def __init__(
        self, function: Callable[..., object], options: HandlerOptions, concurrency: int, *, may_take_call: bool
    ) -> None:
        if unknown := options.keys() - HandlerOptions.__optional_keys__:
            raise TypeError(f"unknown handler option {min(unknown)!r}")
        check_range("attempts", options.get("attempts", 1), 1, 1_000)
        own = options.get("concurrency")
        self.options = options
        self.limits = WorkerLimits(
            concurrency if own is None else own,
            options.get("timeout"),
            options.get("spare_slots", WorkerLimits.spare_slots),
            options.get("isolation_timeout"),
        )
        self._takes_call, self._type = _requires_call(function, may_take_call), payload_type(function)
        self._handler = Handler(function, self.limits.threads)

    async def answer(self, request: Payload) -> bytes:
        return to_json(await limited(self._handler(from_json(request.data, self._type)), self.limits.timeout))

    async def handle(self, delivery: AsyncDelivery) -> None:
        arguments = [from_json(delivery.data, self._type)]
        if self._takes_call:
            arguments.append(_call_of(delivery))
        await self._handler(*arguments)

    def changes_to(self, subscription: v1.Subscription, failed_topic: str) -> SubscriptionSettings:
        """Returns only the settings that differ, because an update needs a permission."""
        changes, policy = SubscriptionSettings(), subscription.dead_letter_policy
        if "attempts" in self.options and self.options["attempts"] != policy.max_delivery_attempts:
            changes["dead_letter"] = DeadLetter(policy.topic or failed_topic, self.options["attempts"])
        if "retry" in self.options and not has_policy(subscription, self.options["retry"]):
            changes["retry"] = self.options["retry"]
        return changes

    def close(self) -> None:
        self._handler.close()


def has_policy(subscription: v1.Subscription, retry: Retry) -> bool:
    wanted, found = retry_policy(retry), subscription.retry_policy
    if wanted and wanted.HasField("exponential"):
        # The broker adds defaults for the other fields.
        return (wanted.exponential.minimum, wanted.exponential.maximum) == (
            found.exponential.minimum,
            found.exponential.maximum,
        )
    return wanted == found


def _call_of(delivery: AsyncDelivery) -> BusCall:
    return BusCall(
        delivery.message_id,
        delivery.attempt,
        delivery.ordering_key,
        delivery.last_error,
        delivery,
        planned_time=_planned_time(delivery),
    )


def _planned_time(message: Payload) -> datetime | None:
    """Any publisher can set the attribute, so a value that isn't a time with an offset counts as absent."""
    try:
        time = datetime.fromisoformat(message.attributes["quorate.planned_time"])
    except KeyError, ValueError:
        return None
    return time if time.tzinfo else None


def signature_of(handler: Callable[..., object]) -> inspect.Signature:
    """Also accepts a handler whose annotations name types that are imported only for type checkers."""
    return inspect.signature(handler, annotation_format=annotationlib.Format.FORWARDREF)


def _requires_call(function: Callable[..., object], is_allowed: bool) -> bool:
    """Returns true if the handler has a second required parameter. Raises `TypeError` if it can't be called."""
    try:
        signature_of(function).bind(None)
    except ValueError:  # Some built-in functions have no signature.
        pass
    except TypeError:
        if not is_allowed:
            raise
        signature_of(function).bind(None, None)
        return True
    return False


def payload_type(handler: Callable[..., object]) -> Any:
    """Returns the annotation of the handler's first parameter, or `None`."""
    try:
        signature = signature_of(handler)
    except ValueError:  # Some built-in functions have no signature.
        return None
    signature.bind_partial(None)
    annotation = next(iter(signature.parameters.values())).annotation
    if annotation is inspect.Parameter.empty:
        return None

    # Only this annotation is resolved: the others may name types that are imported only for type checkers.
    def holder() -> None: ...

    holder.__annotations__ = {"payload": annotation}
    function = inspect.unwrap(getattr(handler, "func", handler))
    namespace = getattr(function, "__globals__", None) or getattr(inspect.getmodule(function), "__dict__", {})
    return typing.get_type_hints(holder, namespace)["payload"]
