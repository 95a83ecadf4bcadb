"""The role `call` of the Python program."""

import functools
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

import quorate
from billing_role import Invoice, Purchase, issue
from output import report


@dataclass
class Counter:
    """Has an attribute that JSON leaves out."""

    SCHEMA: ClassVar[str] = "counter/1"

    def __post_init__(self) -> None:
        self.number = 0

    def apply(self, event: quorate.ReceivedMessage) -> None:
        pass


def call(client: quorate.Client, timeout: str) -> None:
    bus = functools.cache(lambda name: client.bus(name, "scenario"))
    billing = functools.cache(lambda task: bus("shop").task(name=task)(issue))
    for line in sys.stdin:
        try:
            result = make_call(client, bus, billing, int(timeout), line)
            report("ok" if result is None else f"ok {result}")
        except quorate.QuorateError as error:
            report("error", error.reason)
        except ValueError:
            report("error ValueError")


def make_call(
    client: quorate.Client,
    bus: Callable[[str], quorate.Bus],
    billing: Callable[[str], quorate.Task[[Purchase], Invoice]],
    timeout: int,
    line: str,
) -> object:
    match line.split():
        case ["get", topic]:
            client.topics.get(topic)
        case ["delete", topic]:
            client.topics.delete(topic)
        case ["publish", topic, data]:
            client.publish(topic, data)
        case ["commit", topic, data]:
            with client.transaction() as transaction:
                transaction.publish(topic, data)
        case ["append", topic, data]:
            client.streams(topic).append("key", data, expected="any")
        case ["snapshot", topic, number]:
            state, streams = Counter(), client.streams(topic)
            state.number = int(number)
            streams.snapshot_checked("key", streams.last("key")[1], state)
        case ["resume", topic, offset]:
            return len(list(client.reader(topic, start="latest", positions={0: int(offset)}, stop_at_end=True)))
        case ["fetch", subscription, count]:
            with client.subscriber(subscription, reconnect_timeout=timeout) as subscriber:
                return len(subscriber.ack(subscriber.fetch(int(count), timeout)))
        case ["request", name, data]:
            return bus(name).send_request("echo", data, timeout=timeout)
        case ["submit", name, data]:
            return bus(name).submit_task("job", data, deduplication_id=data, key=data)
        case ["start", name, id]:
            bus(name).start_saga(bus(name).create_saga("order", [quorate.Step("step")]), id, id)
        case ["buy", task, items, gate]:
            submitted = billing(task).submit(Purchase(int(items), gate), deduplication_id=items)
            return f"{submitted.id} {str(submitted.duplicate).lower()}"
        case ["invoice", task, id]:
            invoice = billing(task).handle(id).result(timeout)
            return f"{invoice.cents} {invoice.issuer}"
        case _:
            sys.exit(f"unknown call {line!r}")
    return None
