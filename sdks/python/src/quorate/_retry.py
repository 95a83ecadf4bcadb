"""Retry policies of subscriptions and of the bus."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

from ._message import Seconds, seconds


@dataclass(frozen=True)
class Exponential:
    """A retry policy whose pause doubles from `minimum` to `maximum`, with 20 % jitter."""

    minimum: Seconds
    maximum: Seconds


Retry = Exponential | Seconds | Sequence[Seconds]
"""The pauses between attempts: exponential, one fixed pause, or a list whose last pause repeats."""


def in_seconds(retry: Retry) -> Exponential | float | list[float]:
    """Converts the times of a retry policy to seconds."""
    if isinstance(retry, Exponential):
        return Exponential(seconds(retry.minimum, "retry.minimum"), seconds(retry.maximum, "retry.maximum"))
    if isinstance(retry, int | float | timedelta):
        return seconds(retry)
    if isinstance(retry, str | Mapping) or not isinstance(retry, Iterable):
        wanted = "a pause in seconds, a timedelta, a list of pauses, or quorate.Exponential(minimum, maximum)"
        raise TypeError(f"retry is {retry!r:.80}; it must be {wanted}")
    return [seconds(pause, "a pause of retry") for pause in retry]
