"""The client and the bus that a framework's settings describe."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ._blocking import Client
from ._bus import Bus
from ._store import Store

CLIENT_OPTIONS = ("servers", "key", "key_file", "tls", "timeout", "consumer_name")
# The attribute with the name by which a framework knows a task.
FUNCTION_ATTRIBUTE = "function"


@dataclass(frozen=True)
class SharedBus:
    name: str
    options: Mapping[str, Any]
    client: Client
    bus: Bus
    results: Store


_opened: list[SharedBus] = []


def shared_bus(name: str, service: str, options: Mapping[str, Any]) -> SharedBus:
    """Django and Celery create a backend for each thread. Those with equal settings share their connections."""
    for opened in _opened:
        if (opened.name, opened.options) == (name, options):
            return opened

    client = Client(**{option: value for option, value in options.items() if option in CLIENT_OPTIONS})
    bus_options = {option: value for option, value in options.items() if option not in CLIENT_OPTIONS}
    bus = client.bus(name, service, **bus_options)
    bus._inner._label_attribute = FUNCTION_ATTRIBUTE
    # If two threads get here at once, later calls find the first one's. A lock could be inherited by a fork while held.
    _opened.append(opened := SharedBus(name, dict(options), client, bus, client.store(f"{name}.results")))
    return opened
