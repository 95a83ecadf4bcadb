"""Errors that single messages have caused, so that the rest of their batch can be stored."""

import re
from collections.abc import Sequence

from ._errors import QuorateError
from ._message import Message

_POSITION_RANGE = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9}))?")


def is_message_refusal(error: QuorateError) -> bool:
    """Whether the error in one result of a `Publish` says nothing about the other messages."""
    return error.reason == "SCHEMA_VIOLATION" or bool(_latest_ms(error))


def refused_positions(error: QuorateError, batch: Sequence[Message]) -> set[int]:
    """Returns the messages that have caused the error. Empty: the whole batch must fail."""
    if error.maybe_executed:
        # The broker wouldn't recognise the other messages in a new batch, and could store them twice.
        return set()
    if latest_ms := _latest_ms(error):
        return {position for position, message in enumerate(batch) if message.deliver_at_ms > latest_ms}
    if error.reason == "SCHEMA_VIOLATION":
        return _parse_positions(error.metadata.get("positions", ""), len(batch))
    return set()


def _latest_ms(error: QuorateError) -> int | None:
    """Returns the latest accepted delivery time, if the error refuses a delay beyond the topic's retention."""
    text = error.metadata.get("latest_ms", "")
    is_refusal = error.reason == "INVALID_ARGUMENT" and error.metadata.get("field") == "deliver_at"
    return int(text) if is_refusal and text.isdecimal() else None


def _parse_positions(text: str, count: int) -> set[int]:
    """Parses a list such as `0-2,7`. Empty if it is malformed, or doesn't fit a batch of `count` messages."""
    positions = set[int]()
    for part in text.split(","):
        if not (match := _POSITION_RANGE.fullmatch(part)):
            return set()
        first, last = int(match[1]), int(match[2] or match[1])
        if not first <= last < count:
            return set()
        positions.update(range(first, last + 1))
    return positions
