import enum
import pickle
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NamedTuple, NotRequired, ReadOnly, TypedDict
from uuid import UUID

import pydantic
import pytest
from waiting import fails

from quorate import Message, Payload, Published, QuorateError, v1
from quorate._payload import check_readable

if TYPE_CHECKING:
    from fractions import Fraction


class Size(enum.Enum):
    SMALL = "s"


class Customer(pydantic.BaseModel, strict=True):
    since: datetime


@dataclass
class Line:
    price: Decimal
    size: Size


@dataclass
class Order:
    id: UUID
    lines: list[Line]
    customer: Customer
    position: tuple[float, float]
    counts: dict[int, int]
    state: Literal["new", "paid"] = "new"
    note: str | None = None
    tags: set[str] = field(default_factory=set)


def test_a_published_message_has_the_id_that_the_broker_fixes() -> None:
    assert Published(1, 5, 12_345, duplicate=False).message_id == "042vjr6c"


def test_nested_dataclasses_and_models_round_trip() -> None:
    customer = Customer(since=datetime(2020, 1, 2, tzinfo=UTC))
    order = Order(UUID(int=7), [Line(Decimal("9.90"), Size.SMALL)], customer, (1, 2.5), {3: 4}, "paid", "ü", {"a"})
    assert Payload(Message(order).data, {}).json(Order) == order
    assert Payload(b'{"price": 1, "size": "s", "added": 0}', {}).json(Line) == Line(Decimal(1), Size.SMALL)


@dataclass
class Placed:
    id: int


@dataclass
class Cancelled:
    id: int
    reason: str = ""


@dataclass
class Shipped:
    id: Final[int]


type OrderId = int
type Event = Placed | Cancelled
type Pair[T] = tuple[T, T]
type Tree = dict[str, Tree] | date


class Point(NamedTuple):
    day: date
    size: Size = Size.SMALL


class Stamp[T](TypedDict):
    value: ReadOnly[T]
    note: "NotRequired[str]"  # noqa: UP037 - as under `from __future__ import annotations`


class Page[T](pydantic.BaseModel):
    items: list[T]


@dataclass
class Box[T]:
    item: T


@dataclass
class Shelf[T]:
    page: Page[T]


@dataclass
class Crate[T](Box[list[T]]):
    label: T | None = None


@dataclass
class Connected:
    peer: socket.socket


@dataclass
class Cached:
    parts: list[Cached]
    connection: Connected | None
    lock: threading.Lock = field(default_factory=threading.Lock)


@dataclass
class Unresolved:
    price: Fraction


DAY = date(2020, 1, 2)


@pytest.mark.parametrize(
    ("value", "target", "data"),
    [
        ([7], list[OrderId], b"[7]"),
        (Cancelled(1, "late"), Event | None, b'{"id":1,"reason":"late"}'),
        ((DAY, DAY), Pair[date], b'["2020-01-02","2020-01-02"]'),
        ({"a": {"b": DAY}}, Tree, b'{"a":{"b":"2020-01-02"}}'),
        (Point(DAY), Point, b'["2020-01-02","s"]'),
        ({"value": DAY, "added": 1}, Stamp[date], b'{"value":"2020-01-02","added":1}'),
        (Box(Placed(1)), Box[Placed], b'{"item":{"id":1}}'),
        (Shelf(Page(items=[DAY])), Shelf[date], b'{"page":{"items":["2020-01-02"]}}'),
        (Crate([DAY], DAY), Crate[date], b'{"item":["2020-01-02"],"label":"2020-01-02"}'),
        (frozendict({DAY: 1}), frozendict[date, int], b'{"2020-01-02":1}'),
        ([Size.SMALL], Sequence[Annotated[Literal[Size.SMALL], []]], b'["s"]'),
        ([b"\xff"], list[bytes], b'["/w=="]'),
        (["text"], list[bytes | str], b'["text"]'),
        (timedelta(seconds=1.5), timedelta, b"1500000000"),
        ({UUID(int=0): Placed(1)}, dict[UUID, Placed], b'{"00000000-0000-0000-0000-000000000000":{"id":1}}'),
        ({Size.SMALL: {0.5: 1}}, dict[Size, dict[float, int]], b'{"s":{"0.5":1}}'),
        (v1.Credit(messages=2), v1.Credit, b'{"messages":2}'),
        (Cancelled(1, "late"), Placed | Cancelled, b'{"id":1,"reason":"late"}'),
        (Placed(1), Cancelled | Placed, b'{"id":1}'),
        (None, list[str] | None, b"null"),
    ],
)
def test_a_payload_arrives_as_it_was_sent(value: object, target: Any, data: bytes) -> None:
    check_readable(target)
    assert Message(value).data == data
    received = Payload(data, {}).json(target)
    assert (received, type(received)) == (value, type(value))


def test_a_named_tuple_is_also_read_from_an_object() -> None:
    assert Payload(b'{"day":"2020-01-02"}', {}).json(Point) == Point(DAY)


@pytest.mark.parametrize(
    ("annotation", "error"),
    [
        (Connected, r"Connected can't be read from JSON: \$.peer has the type socket"),
        (Box[list[Connected]], r"\$.item\[\*\].peer has the type socket"),
        (Callable[[], None] | complex, r"\$ has the type Callable"),
        (Unresolved, "name 'Fraction' is not defined"),
    ],
)
def test_an_annotation_that_no_json_fits_is_refused(annotation: Any, error: str) -> None:
    with pytest.raises(TypeError, match=error):
        check_readable(annotation)


def test_a_part_that_a_payload_can_do_without_may_be_unreadable() -> None:
    check_readable(Cached)
    assert Payload(b'{"parts":[],"connection":null}', {}).json(Cached).parts == []


def test_the_nil_slices_and_maps_of_go_are_empty() -> None:
    assert Payload(b"[null,null,null]", {}).json(tuple[list[str], dict[str, int], bytes]) == ([], {}, b"")


def test_a_later_member_of_a_union_may_refuse_a_payload_with_any_error() -> None:
    @dataclass
    class Refunded:
        id: int
        cents: int = 0

        def __post_init__(self) -> None:
            assert self.cents

    assert Payload(b'[{"id":1}]', {}).json(list[Placed | Refunded]) == [Placed(1)]


def test_a_computed_field_is_not_replaced_by_its_json_form() -> None:
    @dataclass
    class Visit:
        at: int
        times: Any = field(init=False)

        def __post_init__(self) -> None:
            self.times = [datetime.fromtimestamp(self.at, UTC)]

    assert Payload(Message(Visit(1)).data, {}).json(Visit) == Visit(1)


def test_an_ambiguous_union_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    assert Payload(b'[{"id":1},{"id":2}]', {}).json(list[Placed | Shipped]) == [Placed(1), Placed(2)]
    assert caplog.text.count("fits both Placed and Shipped") == 1


@pytest.mark.parametrize(
    ("data", "target", "error"),
    [
        (b'[{"price": "1"}]', list[Line], r"\$\[0\].size is missing"),
        (b'{"price": "x", "size": "s"}', Line, r"\$.price is 'x'; expected Decimal"),
        (b"true", int, "is True; expected int"),
        (b"null", Line, "is None; expected Line"),
        (b"[1]", tuple[int, int], "expected tuple"),
        (b"1", str | None, "expected str"),
        (b'{"item": [{"value": 1}]}', Box[list[Stamp[date]]], r"\$.item\[0\].value is 1; expected date"),
        (b"{}", Stamp[int], r"\$.value is missing"),
        (b"[]", Point, r"\$.day is missing"),
        (b'["2020-01-02", "s", 3]', Point, "expected Point"),
    ],
)
def test_json_that_does_not_fit_names_the_field(data: bytes, target: Any, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        Payload(data, {}).json(target)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"ordering_key": "ü" * 513}, "INVALID_ORDERING_KEY"),
        ({"attributes": {"": "x"}}, "INVALID_ATTRIBUTE"),
        ({"attributes": {"a": "x" * 1025}}, "INVALID_ATTRIBUTE"),
        ({"attributes": {str(number): "" for number in range(101)}}, "TOO_MANY_ATTRIBUTES"),
        ({"priority": 10}, "INVALID_ARGUMENT"),
        ({"priority": -1}, "INVALID_ARGUMENT"),
        ({"partition": -1}, "PARTITION_NOT_FOUND"),
        ({"delay": 60, "expire": 1}, "INVALID_ARGUMENT"),
        ({"delay": float("nan")}, "INVALID_ARGUMENT"),
        ({"deduplication_id": ""}, "INVALID_ARGUMENT"),
    ],
)
def test_an_invalid_message_is_refused_before_it_joins_a_batch(options: Any, reason: str) -> None:
    with fails(reason):
        Message(b"", **options)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"ordering_key": 7}, "ordering_key is 7;"),
        ({"attributes": {"a": 1}}, "attribute 'a' is 1;"),
        ({"key": ""}, "'key'"),
    ],
)
def test_an_option_with_a_wrong_type_or_name_is_named(options: Any, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        Message(b"", **options)


def test_an_error_survives_pickling() -> None:
    error = QuorateError("COMMIT_UNKNOWN", "text", maybe_executed=True, metadata={"term": "2"})
    assert vars(pickle.loads(pickle.dumps(error))) == vars(error)


def test_the_package_needs_no_optional_module_and_no_google_api() -> None:
    blocked = ["celery", "django", "grpc", "opentelemetry", "pydantic", "pytest", "google.api", "google.rpc"]
    program = f"import sys; sys.modules |= dict.fromkeys({blocked}); import quorate.v1.topic_pb2, quorate.testing"
    subprocess.run([sys.executable, "-c", program + "; quorate.Message(1)"], check=True)
