"""Reads from a handler's signature which arguments it takes, and the types of its payload and its result."""

import typing
from collections.abc import Callable
from functools import cached_property
from typing import Any, Never, NoReturn
lazy import annotationlib
lazy import inspect

from ._payload import check_readable


class Signature:
    """The signature of a handler, which takes a payload and perhaps a call. A task may take nothing.

    The types are resolved on first use, because an annotation may name a class that its module defines further down.
    """

    def __init__(self, function: Callable[..., object], kind: str) -> None:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"a handler must not use yield: calling {function!r:.80} wouldn't run its body")
        self._function = function
        try:
            # Annotations may name types that are imported only for type checkers.
            self._signature = inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
        except ValueError:  # Some built-in functions have no signature.
            self._signature = inspect.signature(lambda payload: None)
        self._parameters = list(self._signature.parameters.values())
        self.arguments = _count_arguments(self._parameters, kind)
        # This raises `TypeError` if the handler can't be called.
        self._signature.bind(*[None] * self.arguments)
        self.declares_result = self._signature.return_annotation is not inspect.Signature.empty

    @cached_property
    def payload_type(self) -> Any:
        """The annotation of the first parameter, or `None`."""
        annotation = self._resolve(self._parameters[0].annotation) if self.arguments else None
        check_readable(annotation)
        return annotation

    @cached_property
    def result_type(self) -> Any:
        """The return annotation; `None` if there is none, or if it says that nothing is returned."""
        annotation = self._resolve(self._signature.return_annotation)
        if annotation in (type(None), Never, NoReturn):
            return None
        check_readable(annotation)
        return annotation

    @property
    def has_result(self) -> bool:
        return self.result_type is not None

    def check_call_type(self, expected: type) -> None:
        """Refuses a function such as `add(x: int, y: int)`, whose second argument would be the call."""
        if self.arguments < 2:
            return
        parameter = self._parameters[1]
        try:
            annotation = self._resolve(parameter.annotation)
        except NameError:  # The class of the call may be imported only for type checkers.
            return
        annotation = typing.get_origin(annotation) or annotation
        if isinstance(annotation, type) and annotation not in (Any, typing.Union, object, expected):
            raise TypeError(
                f"the parameter {parameter.name!r} would get a {expected.__name__}: a task takes one argument, so put "
                "several values into a dataclass"
            )

    def payload(self, given: tuple[object, ...]) -> object:
        """Returns the payload with which a task is submitted: the one given argument, or else its default."""
        wanted = min(self.arguments, 1)
        if len(given) == wanted:
            return given[0] if given else None
        if not given and (default := self._parameters[0].default) is not inspect.Parameter.empty:
            return default
        raise TypeError(f"the task takes {'one argument' if wanted else 'no argument'}, but got {len(given)}")

    def _resolve(self, annotation: object) -> Any:
        if annotation is inspect.Signature.empty:
            return None

        # Only this annotation is resolved: the others may name types that are imported only for type checkers.
        def holder() -> None: ...

        holder.__annotations__ = {"value": annotation}
        function = inspect.unwrap(getattr(self._function, "func", self._function))
        namespace = getattr(function, "__globals__", None) or getattr(inspect.getmodule(function), "__dict__", {})
        return typing.get_type_hints(holder, namespace)["value"]


def _count_arguments(parameters: list[inspect.Parameter], kind: str) -> int:
    """A second required parameter gets the call. That of a saga's step may also be an optional `call`."""
    positional = [parameter for parameter in parameters if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD]
    if kind == "task" and all(parameter.kind > parameter.VAR_POSITIONAL for parameter in parameters):
        return 0
    if kind == "request" or len(positional) < 2:
        return 1
    is_named = kind in ("action", "compensation") and positional[1].name == "call"
    return 2 if is_named or positional[1].default is inspect.Parameter.empty else 1
