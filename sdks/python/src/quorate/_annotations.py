"""Takes annotations apart, and knows which of them `_payload` can build from JSON."""

import dataclasses
import enum
import functools
import sys
import types
import typing
from collections import abc
from datetime import date, datetime, timedelta
from typing import Any, NamedTuple
lazy from decimal import Decimal
lazy from uuid import UUID

# The class that is built for each annotation of a JSON array or object.
ARRAYS: dict[Any, type] = {
    **{kind: kind for kind in (list, tuple, set, frozenset)},
    **dict.fromkeys((abc.Iterable, abc.Collection, abc.Sequence, abc.MutableSequence), list),
    **dict.fromkeys((abc.Set, abc.MutableSet), set),
}
OBJECTS: dict[Any, type] = {dict: dict, frozendict: frozendict, abc.Mapping: dict, abc.MutableMapping: dict}

_SCALARS = (types.NoneType, bool, int, float, str, bytes, bytearray, date, datetime, timedelta)
_QUALIFIERS = (typing.Annotated, typing.Final, typing.ReadOnly, typing.Required, typing.NotRequired)
# A generic class can nest itself with ever longer arguments, so the search for unreadable parts needs an end.
_PATH_CHARACTERS_MAX = 200


class Field(NamedTuple):
    name: str
    hint: Any
    is_required: bool
    is_argument: bool = True


def is_model(kind: Any) -> bool:
    return hasattr(kind, "model_validate_json")


def is_protobuf(kind: Any) -> bool:
    """An application that hasn't imported protobuf has none of its messages, and shouldn't wait for that import."""
    module = sys.modules.get("google.protobuf.message")
    return module is not None and isinstance(kind, type) and issubclass(kind, module.Message)


def resolve(annotation: Any) -> tuple[Any, tuple[Any, ...]]:
    """Returns the class, or a form such as `Union`, with its arguments. It looks through aliases and qualifiers."""
    if isinstance(annotation, type):
        return Any if annotation is object else annotation, ()
    kind, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if isinstance(kind, typing.TypeAliasType):
        return resolve(_bind(kind.__value__, kind.__type_params__, arguments))
    if kind in _QUALIFIERS:
        return resolve(arguments[0] if arguments else Any)
    if isinstance(kind, typing.NewType):
        return resolve(kind.__supertype__)
    if isinstance(kind, dataclasses.InitVar):
        return resolve(kind.type)
    if isinstance(kind, typing.TypeVar):
        return resolve(kind.__default__ if kind.has_default() else Any)
    return types.NoneType if kind is None else kind, arguments


def members_of(union: tuple[Any, ...]) -> list[Any]:
    """Returns the members of a union in their order, including those of the unions that its aliases name."""
    members = []
    for member in union:
        kind, arguments = resolve(member)
        if kind is typing.Union:
            members += members_of(arguments)
        else:
            members.append(member if arguments else kind)
    return members


def fields_of(kind: Any, arguments: tuple[Any, ...]) -> list[Field] | None:
    """Returns the fields of a dataclass, a `TypedDict` or a named tuple, and `None` for anything else."""
    fields = _declared_fields(kind) if isinstance(kind, type) else None
    if fields is None or not arguments:
        return fields
    # This isn't cached, because `Box[A | B]` equals `Box[B | A]`, and the order of a union matters.
    return [field._replace(hint=_bind(field.hint, kind.__parameters__, arguments)) for field in fields]


@functools.lru_cache(10_000)
def _declared_fields(kind: Any) -> list[Field] | None:
    if typing.is_typeddict(kind):
        return [Field(name, hint, _is_required_key(kind, name, hint)) for name, hint in _hints(kind).items()]
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        hints = _hints(kind)
        return [Field(name, hints.get(name, Any), name not in kind._field_defaults) for name in kind._fields]
    if not hasattr(kind, "__dataclass_fields__"):
        return None

    hints, stored = _hints(kind), dataclasses.fields(kind)
    return [
        Field(name, hints[name], field.init and _lacks_default(field), field.init)
        for name, field in kind.__dataclass_fields__.items()
        if field in stored or isinstance(hints[name], dataclasses.InitVar)
    ]


def _lacks_default(field: dataclasses.Field[Any]) -> bool:
    return field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING


def _is_required_key(kind: Any, name: str, hint: Any) -> bool:
    """`__required_keys__` misses a qualifier in an annotation that is a string."""
    while (qualifier := typing.get_origin(hint)) in _QUALIFIERS:
        if qualifier in (typing.Required, typing.NotRequired):
            return qualifier is typing.Required
        hint = typing.get_args(hint)[0]
    return name in kind.__required_keys__


def _hints(kind: type) -> dict[str, Any]:
    """Returns a class's annotations. In those that it inherits from `Box[int]`, the type parameter is replaced."""
    written = typing.get_type_hints(kind, include_extras=True)
    hints = dict(written)
    for base in reversed(types.get_original_bases(kind)):
        parent = typing.get_origin(base) or base
        if isinstance(parent, type):
            inherited = typing.get_type_hints(parent, include_extras=True)
            for name, hint in _hints(parent).items():
                if written.get(name) == inherited[name]:
                    hints[name] = _bind(hint, getattr(parent, "__parameters__", ()), typing.get_args(base))
    return hints


def _bind(hint: Any, parameters: tuple[Any, ...], arguments: tuple[Any, ...]) -> Any:
    """Replaces type parameters by their arguments."""
    if not arguments:
        return hint
    if isinstance(hint, typing.TypeVar):
        return dict(zip(parameters, arguments, strict=False)).get(hint, hint)
    if is_model(hint):
        # Pydantic's `Page[T]` is a class, which `typing` can't take apart.
        inner = hint.__pydantic_generic_metadata__["parameters"]
        origin = hint
    else:
        origin, inner = typing.get_origin(hint), typing.get_args(hint)
    if not inner or origin is typing.Literal:
        return hint
    bound = tuple(_bind(part, parameters, arguments) for part in inner)
    return origin[bound if len(bound) > 1 else bound[0]]


def unreadable(annotation: Any, path: str, seen: dict[tuple[int, str], str | None]) -> str | None:
    """Says which part of an annotation can't be built from JSON, unless a payload can do without that part."""
    try:
        kind, arguments = resolve(annotation)
        key = id(kind), repr(arguments)
        if key not in seen and len(path) < _PATH_CHARACTERS_MAX:
            # A recursive type meets itself here.
            seen[key] = None
            seen[key] = _unreadable_part(kind, arguments, path, seen)
    except NameError as error:
        return f"in {path}, {error}; import or define it first, and not only for type checkers"
    return seen.get(key)


def _unreadable_part(
    kind: Any, arguments: tuple[Any, ...], path: str, seen: dict[tuple[int, str], str | None]
) -> str | None:
    if kind in (Any, typing.Literal, UUID, Decimal, *_SCALARS) or isinstance(kind, enum.EnumType):
        return None
    if is_model(kind) or is_protobuf(kind):
        return None
    if kind is typing.Union:
        problems = [unreadable(member, path, seen) for member in arguments]
        return problems[0] if all(problems) else None

    if kind in ARRAYS or kind in OBJECTS:
        parts = [(argument, f"{path}[*]") for argument in arguments if argument is not Ellipsis]
    elif (fields := fields_of(kind, arguments)) is not None:
        parts = [(field.hint, f"{path}.{field.name}") for field in fields if field.is_required]
    else:
        name = getattr(kind, "__name__", repr(kind))
        return f"{path} has the type {name}; use a dataclass, a TypedDict, a Pydantic model or one of JSON's types"
    for hint, inner_path in parts:
        if problem := unreadable(hint, inner_path, seen):
            return problem
    return None
