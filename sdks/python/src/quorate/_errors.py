"""The SDK's error type, and its conversion from gRPC statuses."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import grpc
from google.protobuf.message import DecodeError

from . import v1
from .v1 import _status_pb2
from .v1._reasons import REASONS

_Code = grpc.StatusCode
_CLIENT_REASONS = {"CONNECTION_LOST": (True, True), "CLIENT_CLOSED": (False, False)}
_TRANSIENT = {code.value[0] for code in (_Code.UNAVAILABLE, _Code.RESOURCE_EXHAUSTED, _Code.DEADLINE_EXCEEDED)}
_REFUSED = {_Code.UNIMPLEMENTED, _Code.UNAUTHENTICATED, _Code.PERMISSION_DENIED, _Code.INVALID_ARGUMENT}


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


def error_for(reason: str, message: str, code: int = 0) -> QuorateError:
    """Classifies an error by its reason, or by its gRPC code if the reason is newer than this client."""
    known = REASONS.get(reason) or _CLIENT_REASONS.get(reason)
    maybe_executed, retryable = known or (True, code in _TRANSIENT)
    return QuorateError(reason, message, maybe_executed, retryable)


def from_result(wire: v1.PublishError) -> QuorateError:
    """Converts the error of one message or batch within a successful call."""
    error = error_for(wire.reason, wire.message, wire.code)
    return replace(error, metadata=dict(wire.metadata), retry_after=wire.retry_after_ms / 1000)


def from_status(status: grpc.aio.AioRpcError) -> QuorateError:
    # A forked process has its own copy of the enum.
    code, message = grpc.StatusCode[status.code().name], status.details() or ""
    info, retry = _status_pb2.ErrorInfo(), _status_pb2.RetryInfo()
    details = (status.trailing_metadata() or grpc.aio.Metadata()).get("grpc-status-details-bin")
    try:
        for detail in _status_pb2.Status.FromString(details if isinstance(details, bytes) else b"").details:
            if detail.type_url.endswith("/google.rpc.ErrorInfo"):
                info.ParseFromString(detail.value)
            elif detail.type_url.endswith("/google.rpc.RetryInfo"):
                retry.ParseFromString(detail.value)
    except DecodeError:
        info.Clear()
    if info.domain == "quorate":
        error = error_for(info.reason, message, code.value[0])
        return replace(error, metadata=dict(info.metadata), retry_after=retry.retry_delay.ToMilliseconds() / 1000)
    # The status comes from the local transport or from a proxy. gRPC reports a reset stream as INTERNAL.
    if code in (_Code.UNAVAILABLE, _Code.CANCELLED, _Code.UNKNOWN, _Code.INTERNAL):
        return error_for("CONNECTION_LOST", message)
    if code == _Code.OUT_OF_RANGE and "message length too large" in message:
        return error_for("BATCH_TOO_LARGE", message)
    if code in _REFUSED:
        return QuorateError(code.name, message)
    return error_for(code.name, message, code.value[0])


def describe(error: BaseException, bytes_max: int) -> str:
    """Formats a handler's exception for the broker, which limits the length."""
    text = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
    return truncate(text, bytes_max)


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
