"""Checks that a state loads from its JSON as it was saved."""

import dataclasses
import functools
import threading
from typing import Any

from ._payload import from_json

# A lock has no state to save, and equals no other.
_LOCKS = (type(threading.Lock()), type(threading.RLock()))


class _DifferenceError(ValueError):
    def __init__(self, path: str, how: str) -> None:
        super().__init__(f"{path} {how}")
        self.path = path


def doubt_about(state: object, data: bytes) -> str | None:
    """Says why a state might not load as it is. The text is for the log, so it has none of the state's values."""
    try:
        _compare(state, from_json(data, type(state)), "$")
    except _DifferenceError as difference:
        return f"{difference.path} would change"
    except Exception as error:  # noqa: BLE001 - decoding and comparing run the application's code
        return f"loading or comparing it raises {type(error).__name__}"
    return None


def check_round_trip(state: object, data: bytes) -> None:
    """Raises a `ValueError` that names the first field that would differ."""
    try:
        _compare(state, from_json(data, type(state)), "$")
    except (ValueError, TypeError) as error:
        raise ValueError(f"a snapshot of this {type(state).__name__} wouldn't load as it is: {error}") from None


def _compare(saved: Any, loaded: Any, path: str) -> None:
    # A class's own equality may leave out fields, or compare identities.
    if type(saved) is type(loaded) and (dataclasses.is_dataclass(saved) or hasattr(saved, "model_dump")):
        saved, loaded = _attributes(saved), _attributes(loaded)
    if isinstance(saved, dict) and isinstance(loaded, dict):
        for key in {**saved, **loaded}:
            if key not in saved or key not in loaded:
                raise _DifferenceError(f"{path}.{key}", f"would be {'missing' if key in saved else 'added'}")
            _compare(saved[key], loaded[key], f"{path}.{key}")
    elif isinstance(saved, list | tuple) and isinstance(loaded, list | tuple) and len(saved) == len(loaded):
        if isinstance(saved, tuple) != isinstance(loaded, tuple):
            raise _DifferenceError(path, f"is a {type(saved).__name__}, and would be a {type(loaded).__name__}")
        for index, item in enumerate(saved):
            _compare(item, loaded[index], f"{path}[{index}]")
    elif saved != loaded and not isinstance(saved, _LOCKS):
        raise _DifferenceError(path, f"is {saved!r:.80}, and would be {loaded!r:.80}")


def _attributes(value: Any) -> dict[str, Any]:
    found = dict(getattr(value, "__dict__", {}))
    if dataclasses.is_dataclass(value):
        found |= {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    for extra in ("__pydantic_private__", "__pydantic_extra__"):
        found |= getattr(value, extra, None) or {}
    return {
        name: it
        for name, it in found.items()
        if not isinstance(getattr(type(value), name, None), functools.cached_property)
    }
