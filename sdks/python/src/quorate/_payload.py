"""Converts payloads to bytes, and JSON to the types of annotations. Pydantic itself is never imported."""

import dataclasses
import enum
import functools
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
lazy from ._annotations import ARRAYS, OBJECTS, Field, fields_of, is_model, is_protobuf, members_of, resolve, unreadable

_MICROSECOND = timedelta(microseconds=1)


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
    if isinstance(value, abc.Mapping):
        return dict(value)
    if isinstance(value, abc.Set):
        return list(value)
    # Bytes and durations have the forms of Go's encoding/json: base64 and nanoseconds.
    if isinstance(value, bytes | bytearray | memoryview):
        return base64.b64encode(value).decode()
    if isinstance(value, timedelta):
        return value // _MICROSECOND * 1000
    if is_protobuf(type(value)):
        return json_format.MessageToDict(value)
    raise TypeError(f"a {type(value).__name__} can't be written as JSON")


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


def check_readable(annotation: Any) -> None:
    """Raises `TypeError` if `from_json` can't build what this annotation describes."""
    if problem := unreadable(annotation, "$", {}):
        raise TypeError(f"{_name(annotation)} can't be read from JSON: {problem}")


def from_json(data: bytes, target: Any = None) -> Any:
    value = json.loads(data)
    return value if target is None else _convert(value, target, "$")


def _name(target: Any) -> str:
    return target.__name__ if isinstance(target, type) else str(target)


def _convert(value: Any, target: Any, path: str) -> Any:
    if type(value) is target:
        return value
    kind, arguments = resolve(target)
    if kind is Any:
        return value
    if kind is typing.Union:
        return _convert_union(value, members_of(arguments), path)
    if is_model(kind):
        # A strict model accepts dates and the like as text only from JSON.
        return kind.model_validate_json(json.dumps(value))
    if is_protobuf(kind):
        try:
            return json_format.ParseDict(value, kind(), ignore_unknown_fields=True)
        except (json_format.ParseError, TypeError) as error:
            raise ValueError(f"{path} isn't a {kind.__name__}: {error}") from None

    if value is None:
        # Go writes an empty slice or map as null.
        value = [] if kind in ARRAYS else {} if kind in OBJECTS else "" if kind is bytes else None
    if isinstance(value, dict):
        converted = _convert_object(value, kind, arguments, path)
    elif isinstance(value, list):
        converted = _convert_array(value, kind, arguments, path)
    else:
        converted = _convert_scalar(value, kind, arguments)
    if converted is NotImplemented:
        raise ValueError(f"{path} is {value!r:.80}; expected {_name(target if arguments else kind)}")
    return converted


def _convert_scalar(value: Any, kind: Any, arguments: tuple[Any, ...]) -> Any:
    """Like the functions for arrays and objects, it returns `NotImplemented` for a value of another type."""
    if type(value) is kind:
        return value
    if kind is typing.Literal:
        for choice in arguments:
            if value == (choice.value if isinstance(choice, enum.Enum) else choice):
                return choice
    with suppress(ValueError, ArithmeticError):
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
    return NotImplemented


def _convert_array(value: list[Any], kind: Any, arguments: tuple[Any, ...], path: str) -> Any:
    if kind is tuple and arguments and arguments[-1] is not Ellipsis:
        if len(arguments) == len(value):
            return tuple(_convert(item, arguments[index], f"{path}[{index}]") for index, item in enumerate(value))
    elif kind in ARRAYS:
        items = arguments[0] if arguments else Any
        return ARRAYS[kind]([_convert(item, items, f"{path}[{index}]") for index, item in enumerate(value)])
    elif isinstance(kind, type) and issubclass(kind, tuple):
        fields = fields_of(kind, arguments)
        if fields is not None and len(value) <= len(fields):
            named = {field.name: item for field, item in zip(fields, value, strict=False)}
            return _convert_record(named, kind, fields, path)
    return NotImplemented


def _convert_object(value: dict[str, Any], kind: Any, arguments: tuple[Any, ...], path: str) -> Any:
    if kind in OBJECTS:
        keys, items = arguments or (Any, Any)
        pairs = {_convert_key(key, keys, path): _convert(item, items, f"{path}.{key}") for key, item in value.items()}
        return OBJECTS[kind](pairs)
    fields = fields_of(kind, arguments)
    return NotImplemented if fields is None else _convert_record(value, kind, fields, path)


def _convert_record(value: dict[str, Any], kind: Any, fields: list[Field], path: str) -> Any:
    """Unknown fields are no error, so that a publisher can add some. Only a `TypedDict` keeps them."""
    given = {}
    for name, hint, is_required, is_argument in fields:
        if is_argument and name in value:
            given[name] = _convert(value[name], hint, f"{path}.{name}")
        elif is_required:
            raise ValueError(f"{path}.{name} is missing")
    if typing.is_typeddict(kind):
        return value | given

    record = kind(**given)
    for name, hint, _, is_argument in fields:
        if not is_argument:
            # A field that is missing or doesn't fit keeps the value that the class has given it.
            with suppress(KeyError, ValueError, AttributeError):
                if not _is_written_as(record, name, value[name]):
                    object.__setattr__(record, name, _convert(value[name], hint, f"{path}.{name}"))
    return record


def _convert_union(value: Any, members: list[Any], path: str) -> Any:
    """Takes the first member that fits. Among those with named fields, it takes the one that fits best."""
    if value is None and types.NoneType in members:
        return None
    if type(value) in members:
        # Text that happens to be base64 stays text, and a number stays a number.
        members = [member for member in members if member not in (bytes, bytearray, timedelta)]
    errors = []
    records: list[tuple[tuple[int, int], Any, Any]] = []
    for member in members:
        names = _field_names(member) if isinstance(value, dict) else None
        try:
            if names is not None:
                unknown, missing = len(value.keys() - names), len(names - value.keys())
                records.append(((unknown, missing), member, _convert(value, member, path)))
            elif not records:
                return _convert(value, member, path)
        except ValueError as error:
            errors.append(str(error))
        except Exception:
            # A class's own checks may raise anything. That must not fail a payload that fits an earlier member.
            if not records:
                raise
    if not records:
        raise ValueError("; ".join(errors))
    records.sort(key=lambda record: record[0])
    if len(records) > 1 and records[0][0] == records[1][0]:
        chosen, other = resolve(records[0][1])[0], resolve(records[1][1])[0]
        # The members of `Box[int] | Box[float]` can't be given a field that tells them apart.
        if chosen is not other:
            _warn_of_ambiguity(chosen.__name__, other.__name__)
    return records[0][2]


def _field_names(member: Any) -> set[str] | None:
    kind, arguments = resolve(member)
    if is_model(kind):
        return {field.alias or name for name, field in kind.model_fields.items()}
    fields = fields_of(kind, arguments)
    return None if fields is None else {field.name for field in fields}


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
