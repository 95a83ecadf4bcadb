"""Makes the blocking classes from the asyncio classes, whose signatures and docstrings they take.

The calls of a blocking client's core never yield, so a coroutine that awaits nothing else ends in its first step.
"""

import functools
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, Concatenate, Self, cast


def wait[T](coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    coroutine.close()
    raise RuntimeError("a call of the blocking client has awaited something that needs an event loop")


def _blocking[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return wait(method(self._inner, *args, **kwargs))

    return call


def _forward[**P, T](method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    return _factory(method, lambda result: result)


def _factory[**P, T, W](
    method: Callable[Concatenate[Any, P], T], wrap: Callable[[T], W]
) -> Callable[Concatenate[Any, P], W]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> W:
        return wrap(method(self._inner, *args, **kwargs))

    return call


class _Wrapper[T]:
    def __init__(self, inner: T) -> None:
        self._inner = inner


class _Context[C: AbstractAsyncContextManager[Any, None]](_Wrapper[C]):
    def __enter__(self) -> Self:
        wait(self._inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        wait(self._inner.__aexit__(kind, error, traceback))
