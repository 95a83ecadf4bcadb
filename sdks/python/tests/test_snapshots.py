"""A snapshot loads as it was saved, or is skipped or refused."""

from dataclasses import dataclass, field
from typing import Any, ClassVar

import pydantic
import pytest

from quorate import Client, ReceivedMessage


@dataclass
class Account:
    SCHEMA: ClassVar[str] = "account/1"
    cents: int = field(default=0, init=False)
    notes: Any = field(default=None, compare=False)

    def apply(self, event: ReceivedMessage) -> None:
        self.cents += event.json()


class Model(pydantic.BaseModel):
    SCHEMA: ClassVar[str] = "model/1"
    cents: int = pydantic.Field(default=0, serialization_alias="balance")
    _cents: int = 0


def test_a_field_that_is_no_argument_is_restored(client: Client) -> None:
    client.topics.create("accounts", keyed=True)
    accounts = client.streams("accounts")
    version = accounts.append("a", 120, expected="none")
    accounts.snapshot_checked("a", version, accounts.load("a", Account)[0])
    assert client.streams("accounts.snapshots").last("a")[0]
    assert accounts.load("a", Account)[0].cents == 120


@pytest.mark.parametrize(
    ("kind", "name", "value"),
    [
        (Model, "cents", 1),
        (Model, "_cents", 1),
        (Account, "extra", 1),
        (Account, "notes", {1: 2}),
        (Account, "notes", (1,)),
    ],
)
def test_a_state_that_would_change_is_refused(client: Client, kind: Any, name: str, value: object) -> None:
    setattr(state := kind(), name, value)
    with pytest.raises(ValueError, match=rf"wouldn't load as it is: \$\.{name}"):
        client.streams("accounts").snapshot_checked("a", "none", state)


@dataclass
class Cached(Account):
    def apply(self, event: ReceivedMessage) -> None:
        super().apply(event)
        self._cache = "secret"


@dataclass
class Unloadable(Account):
    def __post_init__(self) -> None:
        if self.notes:
            raise RuntimeError("secret")

    def apply(self, event: ReceivedMessage) -> None:
        super().apply(event)
        self.notes = "applied"


@pytest.mark.parametrize(("kind", "doubt"), [(Cached, "$._cache"), (Unloadable, "RuntimeError")])
def test_a_doubtful_snapshot_is_skipped_with_one_warning(
    client: Client, kind: type[Account], doubt: str, caplog: pytest.LogCaptureFixture
) -> None:
    client.topics.create("accounts", keyed=True)
    for key in "ab":
        accounts = client.streams("accounts")
        version = accounts.append(key, 120, expected="none")
        accounts.snapshot(key, version, accounts.load(key, kind)[0])
        assert accounts.load(key, kind)[0].cents == 120
    assert [topic.name for topic in client.topics.list()] == ["accounts"]
    [warning] = caplog.messages
    assert doubt in warning and "secret" not in warning
