"""The name under which the broker knows a subscriber, a worker of sagas or a replier."""

import os
import re
import socket

from ._errors import check_range, truncate

_BYTES_MAX = 128
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def default_consumer_name() -> str:
    """Returns `hostname:pid`. A long host name is shortened, so that the processes of a host still differ."""
    suffix = f":{os.getpid()}"
    return truncate(_CONTROL_CHARACTER.sub("", socket.gethostname()), _BYTES_MAX - len(suffix)) + suffix


def consumer_name_or_default(name: str | None) -> str:
    return default_consumer_name() if name is None else name


def check_consumer_name(name: str) -> None:
    check_range("the length of consumer_name in bytes", len(name.encode()), 0, _BYTES_MAX)
    if _CONTROL_CHARACTER.search(name):
        raise ValueError(f"consumer_name is {name!r}; it must have no control characters")
