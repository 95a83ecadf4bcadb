"""Natural mistakes in settings get an error that names the setting, a warning, or simply work."""

import json
import re
from datetime import timedelta
from enum import Enum
from typing import Any, cast

import pytest

from quorate import Client, Compaction, DeadLetter, Exponential, Message, Push, Retention, v1
from quorate._admin import _push

WRONG: Any = "7d"


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"retention": "7d"}, "retention is '7d'; it must be a quorate.Retention"),
        ({"retention": timedelta(days=7)}, "such as Retention(age=timedelta(days=7))"),
        ({"retention": Retention(age=WRONG)}, "retention.age is '7d'; it must be a number of seconds or a timedelta"),
        ({"retention": Retention(bytes=WRONG)}, "bytes is '7d', which has the wrong type"),
        ({"compaction": Compaction(min_lag=WRONG)}, "compaction.min_lag is '7d'"),
        ({"deduplication_window": "10m"}, "deduplication_window is '10m'"),
        ({"partitions": "3"}, "partitions is '3', which has the wrong type"),
    ],
)
def test_a_wrong_topic_setting_is_named(client: Client, settings: dict[str, Any], text: str) -> None:
    with pytest.raises(TypeError, match=re.escape(text)):
        client.topics.create("jobs", **settings)


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"retry": "fixed:5s"}, "retry is 'fixed:5s'; it must be a pause in seconds"),
        ({"retry": [1, "5s"]}, "a pause of retry is '5s'"),
        ({"retry": Exponential(1, WRONG)}, "retry.maximum is '7d'"),
        ({"dead_letter": "name"}, "dead_letter is 'name'; it must be a quorate.DeadLetter"),
        ({"dead_letter": DeadLetter("failed", WRONG)}, "dead_letter.max_attempts is '7d'"),
        ({"ack_deadline": "30s"}, "ack_deadline is '30s'"),
        ({"circuit_breaker": True}, "circuit_breaker is True; it must be a quorate.CircuitBreaker"),
        ({"push": "http://localhost/"}, "push is 'http://localhost/'; it must be a quorate.Push"),
        ({"push": Push("http://localhost/", WRONG)}, "push.format is '7d'; it must be 'wrapped'"),
        ({"push": Push("http://localhost/", cast(Any, 7))}, "push.format is 7; it must be 'wrapped'"),
    ],
)
def test_a_wrong_subscription_setting_is_named(client: Client, settings: dict[str, Any], text: str) -> None:
    with pytest.raises((TypeError, ValueError), match=re.escape(text)):
        client.subscriptions.create("workers", "jobs", **settings)


def test_a_time_as_text_is_named(client: Client) -> None:
    with pytest.raises(TypeError, match="delay is '7d'"):
        Message("resize", delay=WRONG)
    with pytest.raises(TypeError, match="timeout is '7d'"):
        client.publish("jobs", "resize", timeout=WRONG)
    with pytest.raises(TypeError, match="reconnect_timeout is '7d'"):
        client.subscriber("workers", reconnect_timeout=WRONG)
    with pytest.raises(TypeError, match="interval is '7d'"):
        client.schedules.put("weekly", "jobs", interval=WRONG)


def test_a_push_format_may_be_a_member_of_an_enum_of_strings() -> None:
    # Unlike a `StrEnum`, this class has members whose `str()` isn't their value.
    class Format(str, Enum):
        PLAIN = "raw"

    config = _push(Push("http://localhost/", cast(Any, Format.PLAIN)))
    assert config is not None
    assert config.format == v1.PushFormat.PUSH_FORMAT_RAW


def test_a_schema_may_be_a_dict_unless_it_is_protobuf(quorate_clean_client: Client) -> None:
    client = quorate_clean_client
    order = {"type": "record", "name": "Order", "fields": [{"name": "cents", "type": "long"}]}
    client.schemas.put("order", "avro", order)
    assert json.loads(client.schemas.get("order").revisions[0].definition) == order
    assert not client.schemas.check("order", "avro", order)

    with pytest.raises(TypeError, match="it must be the text of a .proto file"):
        client.schemas.put("price", "protobuf", order)


@pytest.mark.parametrize(
    ("existing", "wanted", "warning"),
    [
        ({}, {"queue": True}, "isn't a queue"),
        ({"queue": True}, {"queue": False}, "is a queue"),
        ({}, {"compaction": Compaction()}, "isn't compacted"),
        ({"compaction": Compaction()}, {"compaction": None}, "is compacted, so it keeps only each key's last message"),
        ({"queue": True}, {"queue": True, "partitions": 2}, None),
        ({"queue": True}, {}, None),
    ],
)
def test_if_missing_warns_of_another_kind_of_topic(
    client: Client,
    caplog: pytest.LogCaptureFixture,
    existing: dict[str, Any],
    wanted: dict[str, Any],
    warning: str | None,
) -> None:
    client.topics.create("jobs", if_missing=True, **existing)
    client.topics.create("jobs", if_missing=True, **wanted)
    assert caplog.messages == ([f"topic jobs exists already, and {warning}"] if warning else [])
