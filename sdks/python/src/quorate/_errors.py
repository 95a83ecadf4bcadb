"""The SDK's errors and its logger, and checks of arguments."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any
lazy import logging


@dataclass(eq=False)
class QuorateError(Exception):
    """A failed request. The client has already retried it where that was safe.

    Attributes:
        reason: A stable name, such as `TOPIC_NOT_FOUND`. `quorate explain REASON` describes those of the broker. The
            client adds `CONNECTION_LOST`, `CLIENT_CLOSED`, `KEY_PAUSED`, `KEYRING_UNAVAILABLE` and those that begin
            with `ENVELOPE_`.
        message: A human-readable description.
        maybe_executed: The request may have taken effect. If false, it certainly hasn't.
        retryable: The same request may succeed later.
        metadata: Details by name, such as the current `version` with `VERSION_MISMATCH`.
        retry_after: The seconds that the broker asked to wait, or 0.
    """

    reason: str
    message: str
    maybe_executed: bool = False
    retryable: bool = False
    metadata: Mapping[str, str] = field(default_factory=dict)
    retry_after: float = 0

    def __post_init__(self) -> None:
        # Pickling an exception calls its class with `args`.
        self.args = (self.reason, self.message)

    def __str__(self) -> str:
        return f"{self.reason}: {self.message}"


class PermanentError(Exception):
    """Raised by the handler of a subscriber, an event or a task, it dead-letters the message without further attempts.

    Raised by an action, it makes the saga compensate at once. In a compensation, and in a subscription without a
    dead-letter policy, it is an ordinary failure.
    """


class RetryAfter(Exception):
    """Raised by the handler of a subscriber, an event or a task, it has the message retried after `delay`.

    The delay is 0 to 12 hours, in seconds or as a `timedelta`. The attempt counts as failed, so the last one makes a
    dead letter. The step of a saga keeps its own backoff.
    """

    def __init__(self, delay: float | timedelta, message: str = "") -> None:
        seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
        check_range("delay", seconds, 0, 12 * 3600)
        super().__init__(delay, message)
        self.delay, self.message = float(seconds), message

    def __str__(self) -> str:
        return self.message or f"{self.delay:g} s"


def logger() -> logging.Logger:
    """Imports `logging` only when there is something to log, because that import slows down a program's start."""
    return logging.getLogger("quorate")


def describe(error: BaseException, bytes_max: int) -> str:
    """Formats a handler's exception for the broker, which limits the length."""
    name, text = type(error).__name__, ""
    # The exception's own `__str__` may fail, and the handler's outcome must be reported all the same.
    with suppress(Exception):
        text = str(error)
    return truncate(f"{name}: {text}" if text else name, bytes_max)


def truncate(text: str, bytes_max: int) -> str:
    return text.encode(errors="replace")[:bytes_max].decode(errors="ignore")


def is_number(value: object) -> bool:
    """Also accepts the numbers of other libraries, such as a `Decimal`."""
    return hasattr(value, "__float__")


def check_number(name: str, value: object) -> None:
    if not is_number(value):
        raise TypeError(f"{name} is {value!r:.80}; it must be a number")


def check_range(name: str, value: float, minimum: float, maximum: float) -> None:
    check_number(name, value)
    if not minimum <= value <= maximum:
        raise ValueError(f"{name} is {value}; it must be {minimum} to {maximum}")


def check_keys(noun: str, given: Mapping[str, object], declaration: Any) -> None:
    """Refuses the keyword arguments that a `TypedDict` doesn't declare."""
    if unknown := given.keys() - declaration.__optional_keys__:
        raise TypeError(f"unknown {noun} {min(unknown)!r}")


def chosen(name: str, value: object, choices: Mapping[Any, str | None]) -> Any:
    """Looks up a setting that has only a few values, such as the name of a Protobuf enum's member."""
    if value not in choices:
        *others, last = map(repr, choices)
        raise ValueError(f"{name} is {value!r:.80}; it must be {', '.join(others)} or {last}")
    return choices[value]
