"""Retry policies of subscriptions and of the bus."""

from collections.abc import Sequence
from dataclasses import dataclass

from ._message import Seconds


@dataclass(frozen=True)
class Exponential:
    """A retry policy whose pause doubles from `minimum` to `maximum`, with 20 % jitter."""

    minimum: Seconds
    maximum: Seconds


Retry = Exponential | Seconds | Sequence[Seconds]
"""The pauses between attempts: exponential, one fixed pause, or a list whose last pause repeats."""
