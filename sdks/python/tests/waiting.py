"""Waits for conditions. The timeout is generous, because the nodes may be unoptimised and the machine busy."""

import asyncio
import functools
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from quorate import Client, Delivery, QuorateError, Subscriber

TIMEOUT = 120


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "the condition never became true"
        time.sleep(0.05)


def on_event_loop[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        asyncio.run(asyncio.wait_for(test(*args, **kwargs), TIMEOUT))

    return run


@contextmanager
def fails(reason: str, *, maybe_executed: bool = False) -> Iterator[pytest.ExceptionInfo[QuorateError]]:
    with pytest.raises(QuorateError) as raised:
        yield raised
    assert (raised.value.reason, raised.value.maybe_executed) == (reason, maybe_executed), raised.value


def status(client: Client, subscription: str, counter: str) -> int:
    return sum(getattr(it, counter) for it in client.subscriptions.get(subscription).partition_status)


def texts(client: Client, topic: str) -> list[str]:
    return [message.text for message in client.reader(topic, stop_at_end=True)]


def publish(client: Client, count: int) -> None:
    with client.publisher("jobs") as publisher:
        for number in range(count):
            publisher.send(number)


def attempts(client: Client, count: int) -> dict[int, int]:
    with client.subscriber("workers") as deliveries:
        return {it.json(): it.attempt for it in (next(deliveries) for _ in range(count))}


@contextmanager
def running(subscriber: Subscriber, handler: Callable[[Delivery], object], **options: Any) -> Iterator[None]:
    """Runs a subscriber in the background, and raises its error at the end."""
    with ThreadPoolExecutor(1) as thread:
        run = thread.submit(subscriber.run, handler, **options)
        try:
            yield
        finally:
            subscriber.stop()
            run.result()
