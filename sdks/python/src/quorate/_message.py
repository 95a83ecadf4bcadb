"""Messages as they are published and as they are received."""

import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, TypedDict, Unpack, overload

lazy from google.protobuf.duration_pb2 import Duration

from . import _core
from ._envelope import Envelope
from ._errors import QuorateError, is_number
from ._payload import from_json, to_bytes
from ._tracing import with_trace

Seconds = float | timedelta
Start = Literal["earliest", "latest"] | int | datetime
"""A position in each partition of a topic: one of its ends, an offset, or a publish time."""

_TIME_MS_MAX = 253_402_300_799_999
_EPOCH = datetime.fromtimestamp(0, UTC)


class MessageOptions(TypedDict, total=False):
    """The keyword arguments of `Message`, and of all methods that publish.

    Attributes:
        attributes: At most 100, with keys of 1 to 256 bytes and values of at most 1,024 bytes.
        ordering_key: Messages with the same key go to the same partition, in order. At most 1,024 bytes.
        priority: 0 to 9. Subscriptions deliver ready messages with a higher priority first.
        delay: Subscriptions deliver the message after this time from now, or at this `datetime`.
        expire: Subscriptions no longer deliver it after this time from now, or from this `datetime` on.
        deduplication_id: 1 to 128 bytes. Within the topic's window, ten minutes by default, no other message with
            this id and ordering key is stored.
        partition: Overrides the choice by ordering key.
    """

    attributes: Mapping[str, str]
    ordering_key: str
    priority: int
    delay: Seconds | datetime | None
    expire: Seconds | datetime | None
    deduplication_id: str | None
    partition: int | None


_OPTIONS = MessageOptions.__optional_keys__


class Message:
    """A message to publish. Bytes are sent as they are, a `str` as UTF-8, and anything else as JSON.

    JSON may contain dataclasses, Pydantic models, Protobuf messages, enums, dates, durations, bytes, UUIDs and
    decimals. See `MessageOptions` for the rest.
    """

    ordering_key = ""
    priority = deliver_at_ms = expire_at_ms = 0
    deduplication_id: str | None = None
    partition: int | None = None

    def __init__(self, data: object, **options: Unpack[MessageOptions]) -> None:
        self.data = data if type(data) is bytes else to_bytes(data)
        self.attributes = with_trace(dict(options.get("attributes", ())))
        if not options:
            return
        if not _OPTIONS.issuperset(options):
            raise TypeError(f"unknown message option {min(options.keys() - _OPTIONS)!r}")
        self.ordering_key = options.get("ordering_key", "")
        self.priority = options.get("priority", 0)
        self.deliver_at_ms = _time_ms("delay", options.get("delay"))
        self.expire_at_ms = _time_ms("expire", options.get("expire"))
        self.deduplication_id = options.get("deduplication_id")
        self.partition = options.get("partition")
        _core.check_options(self)


def as_message(data: object, options: MessageOptions) -> Message:
    if not isinstance(data, Message):
        return Message(data, **options)
    if options:
        raise TypeError("give the options to Message(), or pass only its data")
    return data


def made_up(message: Message) -> _core.Received:
    """Returns the fields of a message that no broker has stored."""
    content = (message.data, dict(message.attributes), message.ordering_key, message.priority)
    return (*content, "fake", "fake", message.partition or 0, 0, int(time.time() * 1000), "", None, None)


@dataclass(frozen=True)
class Blob:
    """A large payload in the cluster's blob store: its SHA-256 in hexadecimal, and its size in bytes."""

    sha256: str
    size: int


class Payload:
    """Received data with its attributes."""

    def __init__(self, data: bytes, attributes: Mapping[str, str]) -> None:
        self._data = data
        self.attributes = dict(attributes) if attributes else {}

    @property
    def data(self) -> bytes:
        """The data."""
        return self._data

    @property
    def text(self) -> str:
        """The data, decoded as UTF-8."""
        return self.data.decode()

    @overload
    def json(self) -> Any: ...
    @overload
    def json[T](self, target: type[T]) -> T: ...
    def json(self, target: Any = None) -> Any:
        """Parses the data as JSON, and converts it to `target`: a dataclass, a Pydantic model, `list[Order]`, ...

        Raises `ValueError` if the data doesn't fit.
        """
        return from_json(self.data, target)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._data[:80]!r}, {self.attributes})"


class ReceivedMessage(Payload):
    """A stored message, with `message_id`, `topic`, `partition`, `offset`, `ordering_key` and `priority`.

    Attributes:
        subscription: The subscription that delivered it, or "".
        envelope: What it was sealed with, if a keyring has opened it.
        envelope_error: Why the keyring couldn't open it. `data`, `text` and `json` then raise this error.
    """

    subscription = ""

    def __init__(self, fields: _core.Received) -> None:
        (
            self._data,
            self.attributes,
            self.ordering_key,
            self.priority,
            self.message_id,
            self.topic,
            self.partition,
            self.offset,
            self._publish_time_ms,
            self._publisher_id,
            envelope,
            self.envelope_error,
        ) = fields
        self.envelope = None if envelope is None else Envelope(*envelope)

    @property
    def publish_time(self) -> datetime:
        """When the message was published, by the publisher's clock."""
        return _EPOCH + timedelta(milliseconds=self._publish_time_ms)

    @property
    def publisher_id(self) -> str:
        """The authenticated caller that published it, such as `key:billing`. Empty in an open cluster."""
        return self._publisher_id

    @property
    def data(self) -> bytes:
        """The data. With a keyring, that is the content of the envelope."""
        if self.envelope_error:
            raise replace(self.envelope_error)
        return self._data

    @property
    def blob(self) -> Blob | None:
        """The blob that `client.blobs.read` can fetch, if the message has one."""
        size = self.attributes.get("quorate.blob.size", "")
        if "quorate.blob.id" not in self.attributes or not size.isdecimal():
            return None
        return Blob(self.attributes.get("quorate.blob.sha256", ""), int(size))


def seconds(value: Seconds, name: str = "a time") -> float:
    """`name` is the user's name for the value, for the error."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    if not is_number(value):
        raise TypeError(f"{name} is {value!r:.80}; it must be a number of seconds or a timedelta")
    return value


def duration(value: Seconds, name: str = "a time") -> Duration:
    wire = Duration()
    wire.FromMilliseconds(round(seconds(value, name) * 1000))
    return wire


def start_of(start: Start) -> tuple[str, int]:
    """Returns the kind of a position, with its offset or its time in milliseconds."""
    if isinstance(start, datetime):
        return "time", max((start.astimezone(UTC) - _EPOCH) // timedelta(milliseconds=1), 0)
    if isinstance(start, int) and start >= 0:
        return "offset", start
    if isinstance(start, str) and start in ("earliest", "latest"):
        return start, 0
    raise ValueError(f"the position is {start!r}; it must be 'earliest', 'latest', an offset or a datetime")


def _time_ms(name: str, when: Seconds | datetime | None) -> int:
    if when is None:
        return 0
    time_ms = 1000 * (when.timestamp() if isinstance(when, datetime) else time.time() + seconds(when, name))
    if not 1 <= time_ms <= _TIME_MS_MAX:
        raise QuorateError("INVALID_ARGUMENT", f"{name} is {when}; the time must be in the years 1970 to 9999")
    return int(time_ms)
