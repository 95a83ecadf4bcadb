"""Runs a bus's middleware around a handler. Plain functions and coroutine functions may be mixed.

The handler stays where it would run without middleware, in its thread or on the event loop, so its time limit and its
cancellation work as ever. Middleware of the other kind runs elsewhere, and its `proceed` leads back.
"""

import contextvars
import functools
import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any
lazy import asyncio
lazy import concurrent.futures
lazy import inspect
lazy import queue

lazy from ._bus_handler import BusCall

type Middleware = Callable[[BusCall, Callable[[], Any]], object]
"""Takes a call and a function `proceed`, and returns `proceed()`. A coroutine function awaits that."""


def around_function(
    chain: Sequence[Middleware],
    call: BusCall,
    handler: Callable[[], object],
    loop: Callable[[], asyncio.AbstractEventLoop],
) -> object:
    """Runs a blocking handler, and the middleware that isn't a coroutine function, in this thread."""
    if not chain:
        return handler()
    middleware, proceed = chain[0], functools.partial(around_function, chain[1:], call, handler, loop)
    if not _is_coroutine_function(middleware):
        return middleware(call, proceed)

    work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()

    async def proceed_in_thread() -> object:
        outcome = concurrent.futures.Future[object]()
        work.put(functools.partial(contextvars.copy_context().run, _resolve, outcome, proceed))
        return await asyncio.wrap_future(outcome)

    async def run() -> object:
        started: Any = middleware(call, proceed_in_thread)
        return await started

    ended = asyncio.run_coroutine_threadsafe(run(), loop())
    ended.add_done_callback(lambda _: work.put(None))
    for step in iter(work.get, None):
        step()
    return ended.result()


async def around_coroutine(
    chain: Sequence[Middleware], call: BusCall, handler: Callable[[], Awaitable[object]]
) -> object:
    """Runs a coroutine function on this event loop. Middleware that blocks gets a thread."""
    if not chain:
        return await handler()
    middleware, proceed = chain[0], functools.partial(around_coroutine, chain[1:], call, handler)
    if _is_coroutine_function(middleware):
        started: Any = middleware(call, proceed)
        return await started

    loop = asyncio.get_running_loop()
    cancelled = loop.create_future()

    async def proceed_until_cancelled() -> object:
        task = asyncio.current_task()
        assert task
        if cancelled.done():
            raise asyncio.CancelledError
        cancelled.add_done_callback(lambda _: task.cancel())
        return await proceed()

    def run() -> object:
        return middleware(call, lambda: asyncio.run_coroutine_threadsafe(proceed_until_cancelled(), loop).result())

    outcome = concurrent.futures.Future[object]()
    threading.Thread(target=contextvars.copy_context().run, args=[_resolve, outcome, run], daemon=True).start()
    ended = asyncio.wrap_future(outcome)
    try:
        await asyncio.wait([ended])
    except asyncio.CancelledError:
        # The call keeps its slot and its ordering key until the handler and the middleware have ended.
        cancelled.set_result(None)
        with suppress(Exception):
            await ended
        raise
    return ended.result()


def _resolve(outcome: concurrent.futures.Future[object], function: Callable[[], object]) -> None:
    if outcome.set_running_or_notify_cancel():
        try:
            outcome.set_result(function())
        except BaseException as error:  # noqa: BLE001 - raised again by whoever waits for the outcome
            outcome.set_exception(error)


def _is_coroutine_function(middleware: Middleware) -> bool:
    """Also recognises an object with an `async def __call__`."""
    return inspect.iscoroutinefunction(middleware) or inspect.iscoroutinefunction(type(middleware).__call__)
