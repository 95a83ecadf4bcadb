"""The definition and the state of a saga, and what its handlers get."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from datetime import UTC, datetime
from typing import Any, Literal, cast

from . import _core
from ._message import Seconds, seconds
from ._payload import from_json
lazy from . import v1

SagaStatus = Literal["running", "compensating", "completed", "compensated"]
# A dataclass resolves the annotations of its fields, even quoted ones, which would import protobuf.
type _WireSaga = v1.Saga


@dataclass(frozen=True)
class Step:
    """One step of a saga.

    Attributes:
        action: The name of its action handler.
        undo: The name of its compensate handler, if there is something to undo.
        attempts: How often the action is tried, and after how many failures of the compensation the saga is stuck.
            In a saga with a deadline, an action with several attempts may get a further one.
        timeout: How long an attempt may take, 1 ms to 12 h. If a worker dies during one, the saga waits this long.
    """

    action: str
    undo: str | None = None
    _: KW_ONLY
    attempts: int = 3
    timeout: Seconds = 30


@dataclass(frozen=True)
class Saga:
    """The definition of a saga. From `bus.create_saga`."""

    name: str
    steps: Sequence[Step]
    deadline: Seconds | None


def definition_of(saga: Saga) -> _core.SagaDefinition:
    steps = [(step.action, step.undo, step.attempts, seconds(step.timeout, "timeout")) for step in saga.steps]
    return saga.name, steps, None if saga.deadline is None else seconds(saga.deadline, "deadline")


@dataclass(frozen=True)
class SagaFailure:
    """Why a saga is undone: the action that failed, and its last error."""

    action: str
    error: str


def _result(results: Mapping[str, str], action: str, returns: Any) -> Any:
    if action not in results:
        raise KeyError(f"the action {action!r} has no result; those that have one are {sorted(results)}")
    return from_json(results[action].encode(), returns)


@dataclass(frozen=True)
class SagaCall:
    """The optional second argument of an action or compensate handler.

    Attributes:
        saga_id: The id with which the saga was started.
        key: An idempotency key. Every attempt of this step of this saga has the same one.
        attempt: 1 for the first attempt.
    """

    saga_id: str
    key: str
    attempt: int
    _results: Mapping[str, str] = field(repr=False)
    _until: float = field(repr=False)

    def result(self, action: str, returns: Any = None) -> Any:
        """Returns an earlier action's result, converted to the type `returns`. `KeyError` if it hasn't succeeded."""
        return _result(self._results, action, returns)

    def remaining(self) -> float:
        """Returns the seconds left for this attempt. Use them as the timeout of blocking calls."""
        return max(self._until - time.monotonic(), 0)


@dataclass(frozen=True)
class SagaState:
    """A saga at one moment.

    Attributes:
        id: The id with which it was started.
        name: The name of its definition.
        status: "completed" and "compensated" are final.
        next: `do:ACTION` or `undo:COMPENSATION`. Empty once the saga has ended.
        stuck: The current compensation has failed as often as its step has attempts. It is still retried.
        last_error: The error of the current step's last failed attempt, if any.
        failure: Why the saga is undone, or `None`.
        changed: When this state was stored.
        details: All fields, as the broker sent them.
    """

    id: str
    name: str
    status: SagaStatus
    next: str
    stuck: bool
    last_error: str
    failure: SagaFailure | None
    changed: datetime
    details: _WireSaga = field(repr=False, compare=False)

    def input(self, returns: Any = None) -> Any:
        """Returns the input, converted to the type `returns`. A saga from `list_sagas` has none."""
        return from_json(self.details.input.encode() or b"null", returns)

    def result(self, action: str, returns: Any = None) -> Any:
        """Returns an action's result, converted to the type `returns`. `KeyError` if it hasn't succeeded."""
        return _result(self.details.results, action, returns)


def state_of(encoded: bytes) -> SagaState:
    wire = v1.Saga.FromString(encoded)
    failure = SagaFailure(wire.failure.action, wire.failure.error) if wire.HasField("failure") else None
    status = cast("SagaStatus", v1.SagaStatus.Name(wire.status).removeprefix("SAGA_STATUS_").lower())
    changed = wire.change_time.ToDatetime(UTC)
    return SagaState(wire.id, wire.name, status, wire.next, wire.stuck, wire.last_error, failure, changed, wire)
