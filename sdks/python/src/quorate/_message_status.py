"""The state of a message in a subscription, and its cancellation."""

import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal, get_args

from . import _core
from ._errors import check_range
from ._message import ReceivedMessage, Start, start_of
from ._sync import _blocking, _Wrapper

MessageState = Literal["scheduled", "waiting", "running", "retrying", "done", "dead", "cancelled", "expired", "unknown"]
"""The states from "done" on are ends. "unknown": the message is gone, or the subscription doesn't take it."""


@dataclass(frozen=True)
class MessageStatus:
    """What has become of a message in a subscription.

    Attributes:
        state: A message that a subscriber has only prefetched is still "waiting" or "retrying".
        attempts: The attempts so far, while it is running, retrying or dead.
        next_time: When it is due, while it is scheduled or retrying.
        last_error: The error of the last failed attempt, while it is running, retrying or dead. Empty: none is known.
        unknown_reason: Why the state is "unknown", such as "not_found" or "filtered". Empty: the state is another.
            Comparisons ignore it.
    """

    state: MessageState
    attempts: int = 0
    next_time: datetime | None = None
    last_error: str = ""
    unknown_reason: str = field(default="", compare=False)

    @property
    def has_ended(self) -> bool:
        """True if no attempt runs or follows."""
        return self.state not in ("scheduled", "waiting", "running", "retrying")


@dataclass(frozen=True)
class Cancellation:
    """The result of a cancellation. Its truth value is `cancelled`.

    Attributes:
        cancelled: It was in time, so no further attempt begins.
        status: The status afterwards, which says why it wasn't.
    """

    cancelled: bool
    status: MessageStatus

    def __bool__(self) -> bool:
        return self.cancelled


class AsyncMessages:
    """Looks up and cancels the messages of a subscription. This is `client.messages`."""

    def __init__(self, core: _core.Client) -> None:
        self._messages = _core.Messages(core)

    async def status(self, subscription: str, message_id: str) -> MessageStatus:
        """Returns the state of a message in a subscription. For a task of a bus, `subscription` may be empty."""
        return MessageStatus(*await self._messages.status(subscription, message_id))

    async def wait(self, subscription: str, message_id: str, *, timeout: float | None = None) -> MessageStatus:
        """Like `status`, once the message has ended. Raises `TimeoutError` after `timeout`, which changes nothing.

        Many concurrent waits of a client share one stream.
        """
        return MessageStatus(*await self._messages.wait(subscription, message_id, timeout))

    async def cancel(self, subscription: str, message_id: str, *, even_if_running: bool = False) -> Cancellation:
        """Keeps a subscription from delivering a message that is scheduled, waiting or retrying, even after a seek.

        The message stays in its topic. Repeating the call is safe. `subscription` is as in `status`.

        With `even_if_running`, a running message is cancelled too. It gets no further attempt. Its handler may still
        finish, and can check `lease_lost`.
        """
        cancelled, status = await self._messages.cancel(subscription, message_id, bool(even_if_running))
        return Cancellation(cancelled, MessageStatus(*status))

    async def list_by_state(
        self,
        subscription: str,
        *states: MessageState,
        start: Start = "earliest",
        filter: str = "",
        limit: int = 100,
        newest_first: bool = False,
    ) -> Sequence[tuple[ReceivedMessage, MessageStatus]]:
        """Returns up to `limit` messages of a subscription that are in one of the states, or in any, by partition.

        This reads the topic from `start` on, so it takes longer the more messages that has. A CEL `filter` selects
        messages. With `newest_first`, it reads backwards down to `start`, and merges the partitions by publish time.
        """
        check_range("limit", limit, 1, math.inf)
        for state in states:
            if state not in get_args(MessageState):
                raise ValueError(f"a state is {state!r}; it must be one of {', '.join(get_args(MessageState))}")
        query = (states, start_of(start), filter, min(limit, sys.maxsize), bool(newest_first))
        found = await self._messages.list_by_state(subscription, *query)
        return [(ReceivedMessage(message), MessageStatus(*status)) for message, status in found]


class Messages(_Wrapper[AsyncMessages]):
    __doc__ = AsyncMessages.__doc__
    status = _blocking(AsyncMessages.status)
    wait = _blocking(AsyncMessages.wait)
    cancel = _blocking(AsyncMessages.cancel)
    list_by_state = _blocking(AsyncMessages.list_by_state)
