"""Converts payloads to bytes, and JSON to dataclasses and Pydantic models. Pydantic itself is never imported."""

import dataclasses
import enum
import functools
import sys
import types
import typing
from collections import abc
from contextlib import suppress
from datetime import date, datetime, timedelta
from typing import Any
lazy import base64
lazy import json
lazy from decimal import Decimal
lazy from uuid import UUID

lazy from google.protobuf import json_format

from ._errors import logger

_MICROSECOND = timedelta(microseconds=1)
# Go writes an empty slice or map as null.
_EMPTY: dict[Any, Any] = {
    list: [],
    tuple: [],
    set: [],
    frozenset: [],
    abc.Sequence: [],
    dict: {},
    abc.Mapping: {},
    bytes: "",
}


def to_bytes(data: object) -> bytes:
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    return data.encode() if isinstance(data, str) else to_json(data)


def _plain(value: Any) -> object:
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, UUID | Decimal):
        return str(value)
    if isinstance(value, abc.Set):
        return list(value)
    # Bytes and durations have the forms of Go's encoding/json: base64 and nanoseconds.
    if isinstance(value, bytes | bytearray | memoryview):
        return base64.b64encode(value).decode()
    if isinstance(value, timedelta):
        return value // _MICROSECOND * 1000
    if _is_protobuf(type(value)):
        return json_format.MessageToDict(value)
    raise TypeError(f"a {type(value).__name__} can't be written as JSON")


def _is_protobuf(kind: type) -> bool:
    """A program that hasn't imported protobuf has none of its messages, and shouldn't wait for that import."""
    module = sys.modules.get("google.protobuf.message")
    return module is not None and issubclass(kind, module.Message)


@functools.cache
def _encoder() -> json.JSONEncoder:
    return json.JSONEncoder(default=_plain, separators=(",", ":"), ensure_ascii=False, allow_nan=False)


def to_json(value: object) -> bytes:
    try:
        return _encoder().encode(value).encode()
    except TypeError:
        # The encoder doesn't pass keys to `_plain`. Converting them first would slow down all other payloads.
        pass
    return _encoder().encode(_with_plain_keys(value)).encode()


def _with_plain_keys(value: object) -> object:
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, dict):
        return {
            key if isinstance(key, tuple) else _with_plain_keys(key): _with_plain_keys(it) for key, it in value.items()
        }
    if isinstance(value, list | tuple):
        return [_with_plain_keys(it) for it in value]
    return _with_plain_keys(_plain(value))


def from_json(data: bytes, target: Any = None) -> Any:
    value = json.loads(data)
    return value if target is None else _convert(value, target, "$")


@functools.cache
def _fields(target: Any) -> list[tuple[str, Any, bool]]:
    """Returns the name and type of each argument of a dataclass, and whether it is required."""
    hints, missing = typing.get_type_hints(target), dataclasses.MISSING
    fields = [field for field in dataclasses.fields(target) if field.init]
    return [(it.name, hints[it.name], it.default is missing and it.default_factory is missing) for it in fields]


@functools.cache
def _later_fields(target: Any) -> list[tuple[str, Any]]:
    """Returns the name and type of each field of a dataclass that isn't an argument."""
    hints = typing.get_type_hints(target)
    return [(field.name, hints[field.name]) for field in dataclasses.fields(target) if not field.init]


def _convert(value: Any, target: Any, path: str) -> Any:
    if target in (Any, object) or isinstance(target, typing.TypeVar):
        return value
    if hasattr(target, "model_validate_json"):
        # A strict model accepts dates and the like as text only from JSON.
        return target.model_validate_json(json.dumps(value))
    if isinstance(target, typing.NewType):
        return _convert(value, target.__supertype__, path)
    kind: Any = typing.get_origin(target) or target
    arguments = typing.get_args(target)
    if kind is typing.Union:
        return _convert_union(value, target, path)
    if type(value) is not kind and isinstance(kind, type) and _is_protobuf(kind):
        try:
            return json_format.ParseDict(value, kind(), ignore_unknown_fields=True)
        except (json_format.ParseError, TypeError) as error:
            raise ValueError(f"{path} isn't a {kind.__name__}: {error}") from None
    if value is None:
        value = _EMPTY.get(kind)
    if kind is typing.Literal:
        if value in arguments:
            return value
    elif isinstance(value, dict):
        if (converted := _convert_object(value, kind, arguments, path)) is not None:
            return converted
    elif isinstance(value, list):
        if kind is tuple and arguments and arguments[-1] is not Ellipsis:
            if len(arguments) == len(value):
                return tuple(_convert(it, arguments[i], f"{path}[{i}]") for i, it in enumerate(value))
        elif kind in (list, tuple, set, frozenset, abc.Sequence):
            items = [_convert(it, arguments[0] if arguments else Any, f"{path}[{i}]") for i, it in enumerate(value)]
            return items if kind is abc.Sequence else kind(items)
    elif type(value) is kind:
        return value
    else:
        try:
            if kind is float and type(value) is int:
                return float(value)
            if kind in (date, datetime) and isinstance(value, str):
                return kind.fromisoformat(value)
            if kind in (bytes, bytearray) and isinstance(value, str):
                return kind(base64.b64decode(value, validate=True))
            if kind is timedelta and type(value) is int:
                return value // 1000 * _MICROSECOND
            if kind in (UUID, Decimal):
                return kind(str(value))
            if isinstance(kind, enum.EnumType):
                return kind(value)
        except ValueError, ArithmeticError:
            pass
    raise ValueError(f"{path} is {value!r:.80}; expected {target.__name__ if target is kind else target}")


def _convert_union(value: Any, union: Any, path: str) -> Any:
    """Takes the first member that fits. Among dataclasses and models, it takes the one that fits best."""
    options = typing.get_args(union)
    if value is None and types.NoneType in options:
        return None
    if type(value) in options:
        # Text that happens to be base64 stays text, and a number stays a number.
        options = tuple(it for it in options if it not in (bytes, bytearray, timedelta))
    errors = []
    records: list[tuple[tuple[int, int], Any]] = []
    for option in options:
        names = _field_names(typing.get_origin(option) or option) if isinstance(value, dict) else None
        try:
            if names is not None:
                unknown, missing = len(value.keys() - names), len(names - value.keys())
                records.append(((unknown, missing), _convert(value, option, path)))
            elif not records:
                return _convert(value, option, path)
        except ValueError as error:
            errors.append(str(error))
        except Exception:
            # A class's own checks may raise anything. That must not fail a payload that fits an earlier member.
            if not records:
                raise
    if not records:
        raise ValueError("; ".join(errors))
    records.sort(key=lambda it: it[0])
    if len(records) > 1 and records[0][0] == records[1][0]:
        _warn_of_ambiguity(type(records[0][1]).__name__, type(records[1][1]).__name__)
    return records[0][1]


def _field_names(kind: Any) -> set[str] | None:
    if hasattr(kind, "model_fields"):
        return {field.alias or name for name, field in kind.model_fields.items()}
    return {field.name for field in dataclasses.fields(kind)} if dataclasses.is_dataclass(kind) else None


@functools.lru_cache(1_000)
def _warn_of_ambiguity(chosen: str, other: str) -> None:
    logger().warning("a payload fits both %s and %s, and becomes the first; give each a Literal field", chosen, other)


def _convert_key(key: str, target: Any, path: str) -> Any:
    try:
        return int(key) if target is int else _convert(key, target, path)
    except ValueError:
        # JSON's keys are strings, also those that were numbers.
        with suppress(ValueError):
            return _convert(json.loads(key), target, path)
        raise


def _is_written_as(record: object, name: str, value: object) -> bool:
    """Returns true if a field has this JSON form already. Its own value may have types that its annotation lacks."""
    try:
        return bool(json.loads(to_json(getattr(record, name))) == value)
    except AttributeError, TypeError, ValueError:
        return False


def _convert_object(value: dict[str, Any], kind: Any, arguments: tuple[Any, ...], path: str) -> Any:
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        # Unknown fields are ignored, so that a publisher can add some.
        fields = {}
        for name, hint, required in _fields(kind):
            if name in value:
                fields[name] = _convert(value[name], hint, f"{path}.{name}")
            elif required:
                raise ValueError(f"{path}.{name} is missing")
        result = kind(**fields)
        for name, hint in _later_fields(kind):
            # A field that is missing or doesn't fit keeps the value that the class has given it.
            with suppress(KeyError, ValueError, AttributeError):
                if not _is_written_as(result, name, value[name]):
                    object.__setattr__(result, name, _convert(value[name], hint, f"{path}.{name}"))
        return result
    if kind in (dict, abc.Mapping):
        keys, items = arguments or (Any, Any)
        return {_convert_key(key, keys, path): _convert(item, items, f"{path}.{key}") for key, item in value.items()}
    return value if typing.is_typeddict(kind) else None
