"""The state of a message in a subscription, and its cancellation."""

import asyncio
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Literal

from . import v1
from ._cluster import Cluster
from ._credentials import log
from ._errors import QuorateError, check_range
from ._message import ReceivedMessage, Start, duration, position
from ._message_watches import POLL_SECONDS, WatchStream
from ._waiting import time_limit

MessageState = Literal["scheduled", "waiting", "running", "retrying", "done", "dead", "cancelled", "expired", "unknown"]
"""The states from "done" on are ends. "unknown": the message is gone, or the subscription doesn't take it."""

_WIRE_STATES: dict[MessageState, v1.MessageState.ValueType] = {
    "scheduled": v1.MessageState.MESSAGE_STATE_SCHEDULED,
    "waiting": v1.MessageState.MESSAGE_STATE_WAITING,
    "running": v1.MessageState.MESSAGE_STATE_RUNNING,
    "retrying": v1.MessageState.MESSAGE_STATE_RETRYING,
    "done": v1.MessageState.MESSAGE_STATE_DONE,
    "dead": v1.MessageState.MESSAGE_STATE_DEAD,
    "cancelled": v1.MessageState.MESSAGE_STATE_CANCELLED,
    "expired": v1.MessageState.MESSAGE_STATE_EXPIRED,
    "unknown": v1.MessageState.MESSAGE_STATE_UNKNOWN,
}
_STATES = {wire: state for state, wire in _WIRE_STATES.items()}
_UNKNOWN_REASONS = {
    wire: name.removeprefix("UNKNOWN_REASON_").lower() for name, wire in v1.UnknownReason.items() if wire
}
_PAGE_SIZE_MAX = 1_000
# The first waits are calls of their own, which report an end soonest. All further ones share a stream, so that they
# don't crowd out the client's other calls. If the stream can't report an end, the wait polls.
_OWN_CALLS_MAX = 32
_POLLS_MAX = 16
_WAIT_SECONDS = 2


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

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._own_calls = asyncio.Semaphore(_OWN_CALLS_MAX)
        self._polls = asyncio.Semaphore(_POLLS_MAX)
        self._stream: WatchStream | None = None

    async def status(self, subscription: str, message_id: str) -> MessageStatus:
        """Returns the state of a message in a subscription. For a task of a bus, `subscription` may be empty."""
        request = v1.GetMessageStatusRequest(subscription=subscription, message_id=message_id)
        return _status_of((await self._cluster.call(request, v1.GetMessageStatusResponse)).status)

    async def wait(self, subscription: str, message_id: str, *, timeout: float | None = None) -> MessageStatus:
        """Like `status`, once the message has ended. Raises `TimeoutError` after `timeout`, which changes nothing.

        Many concurrent waits of a client share one stream.
        """
        self._cluster.refuse_inherited()
        # Only after a node's first answer is an outage waited out.
        was_answered = False
        async with asyncio.timeout(timeout):
            while True:
                try:
                    if self._own_calls.locked():
                        stream = self._current_stream()
                        if (end := await stream.watch(subscription, message_id)) is not None:
                            return _status_of(end)
                        was_answered |= stream.was_answered
                        status = await self._poll(subscription, message_id)
                    else:
                        status = await self._ask(subscription, message_id, _WAIT_SECONDS if was_answered else 0)
                except QuorateError as error:
                    if not (error.retryable and was_answered):
                        raise
                    log.warning("still waiting for message %s after %s", message_id, error)
                    await asyncio.sleep(POLL_SECONDS)
                    continue

                if status.has_ended:
                    return status
                was_answered = True

    def _current_stream(self) -> WatchStream:
        if self._stream is None or self._stream.is_spent():
            self._stream = WatchStream(self._cluster)
        return self._stream

    async def _ask(self, subscription: str, message_id: str, seconds: float) -> MessageStatus:
        request = v1.GetMessageStatusRequest(subscription=subscription, message_id=message_id, wait=duration(seconds))
        # The time for which the node is asked to wait must not use up the client's timeout.
        timeout = self._cluster.timeout + seconds
        async with self._own_calls:
            response = await self._cluster.call(request, v1.GetMessageStatusResponse, timeout=timeout)
        return _status_of(response.status)

    async def _poll(self, subscription: str, message_id: str) -> MessageStatus:
        """Asks for the status, and then pauses unless the message has ended."""
        async with time_limit(self._cluster.timeout, "asking for the status"), self._polls:
            status = await self.status(subscription, message_id)
        if not status.has_ended:
            await asyncio.sleep(POLL_SECONDS)
        return status

    async def cancel(self, subscription: str, message_id: str, *, even_if_running: bool = False) -> Cancellation:
        """Keeps a subscription from delivering a message that is scheduled, waiting or retrying, even after a seek.

        The message stays in its topic. Repeating the call is safe. `subscription` is as in `status`.

        With `even_if_running`, a running message is cancelled too. It gets no further attempt. Its handler may still
        finish, and can check `lease_lost`.
        """
        request = v1.CancelMessageRequest(
            subscription=subscription, message_id=message_id, even_if_running=even_if_running
        )
        response = await self._cluster.call(request, v1.CancelMessageResponse)
        return Cancellation(response.cancelled, _status_of(response.status))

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
        request = v1.ListMessagesRequest(
            subscription=subscription,
            states=_wire_states(states),
            start=position(start),
            filter=filter,
            newest_first=newest_first,
            # The broker fills a page before it selects by state.
            page_size=_PAGE_SIZE_MAX if states else min(limit, _PAGE_SIZE_MAX),
        )
        found: list[tuple[ReceivedMessage, MessageStatus]] = []
        while True:
            page = await self._cluster.call(request, v1.ListMessagesResponse)
            found += zip(map(ReceivedMessage, page.messages), map(_status_of, page.statuses), strict=True)
            if len(found) >= limit or not page.next_page_token:
                return found[:limit]
            request.page_token = page.next_page_token


def _wire_states(states: Sequence[MessageState]) -> Iterable[v1.MessageState.ValueType]:
    for state in states:
        if not isinstance(state, str) or state not in _WIRE_STATES:
            raise ValueError(f"a state is {state!r}; it must be one of {', '.join(_WIRE_STATES)}")
    return [_WIRE_STATES[state] for state in states]


def _status_of(wire: v1.MessageStatus) -> MessageStatus:
    next_time = wire.next_time.ToDatetime(UTC) if wire.HasField("next_time") else None
    reason = _UNKNOWN_REASONS.get(wire.unknown_reason, "")
    return MessageStatus(_STATES.get(wire.state, "unknown"), wire.attempts, next_time, wire.last_error, reason)
