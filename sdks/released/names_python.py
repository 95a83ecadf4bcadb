"""The public names of the Python SDK. It is imported, because the blocking classes get their methods at run time."""

import ast
import dataclasses
import enum
import functools
import importlib
import inspect
import pickle
import pkgutil
import re
import subprocess
import sys
import textwrap
import typing
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from releases import Failure
from shapes import Names, Shape

# The special methods that a program calls through syntax or built-in functions.
PROTOCOLS = re.compile(r"__(init|call|a?enter|a?exit|a?iter|a?next|await|len|contains|getitem|bool|lt)__")


def read(root: Path) -> Names:
    """Each version of the package needs a process of its own."""
    done = subprocess.run([sys.executable, __file__, str(root / "sdks/python/src")], capture_output=True, check=False)
    if done.returncode:
        raise Failure(f"The Python SDK in {root} can't be imported:\n{done.stderr.decode()}")
    names: Names = pickle.loads(done.stdout)
    return names


def package() -> Iterator[tuple[str, Shape]]:
    top = importlib.import_module("quorate")
    children = [f"quorate.{it.name}" for it in pkgutil.iter_modules(top.__path__) if not it.name.startswith("_")]
    for module in (top, *map(importlib.import_module, children)):
        yield module.__name__, Shape("module")
        for name, value in vars(module).items():
            path = f"{module.__name__}.{name}"
            if name.startswith("_") or inspect.ismodule(value):
                continue
            if module.__name__ == "quorate.v1":
                # The comparison of the RPCs covers the members of generated classes.
                yield path, Shape()
            elif name in getattr(module, "__all__", ()) or getattr(value, "__module__", "") == module.__name__:
                yield from member(path, value)


def member(path: str, value: Any) -> Iterator[tuple[str, Shape]]:
    if inspect.isclass(value):
        yield from class_(path, value)
    elif isinstance(value, staticmethod | classmethod):
        yield from function(path, value.__func__, "static ", skipped=isinstance(value, classmethod))
    elif isinstance(value, property | functools.cached_property):
        getter = value.fget if isinstance(value, property) else value.func
        is_writable = not isinstance(value, property) or value.fset is not None
        yield path, attribute(inspect.get_annotations(getter).get("return", Any) if getter else Any, is_writable)
    elif inspect.isfunction(value):
        yield from function(path, value, "", skipped="self" in inspect.signature(value).parameters)
    elif isinstance(value, enum.Enum):
        yield path, Shape(repr(value.value))
    elif typing.get_origin(value):
        yield path, Shape("alias", offers=frozenset(f"the type {it}" for it in alternatives(value)))
    else:
        yield path, Shape("attribute")


def class_(path: str, cls: type) -> Iterator[tuple[str, Shape]]:
    bases = {f"the base {it.__name__}" for it in cls.__mro__[1:] if not it.__name__.startswith("_")}
    # A program implements a protocol's methods, and gives a dictionary's required keys.
    required = set(getattr(cls, "__required_keys__", ())) | set(getattr(cls, "__abstractmethods__", ()))
    if typing.Protocol in typing.cast(tuple[object, ...], cls.__bases__):
        required |= {name for name in vars(cls) if not name.startswith("_")}
    yield path, Shape("class", frozenset(bases), frozenset(f"the required member {it}" for it in required))
    for owner in reversed([it for it in cls.__mro__ if it.__module__.startswith("quorate")]):
        for name in assigned(owner):
            yield f"{path}.{name}", attribute(Any, is_writable=True)
        for name, value in vars(owner).items():
            if name == "__init__" and not is_constructed_by_programs(owner):
                continue
            if not name.startswith("_") or PROTOCOLS.fullmatch(name):
                yield from member(f"{path}.{name}", value)
        is_frozen = dataclasses.is_dataclass(cls) and vars(cls)["__dataclass_params__"].frozen
        for name, annotation in inspect.get_annotations(owner).items():
            if name.startswith("_"):
                continue
            if typing.is_typeddict(cls):
                yield f"{path}.{name}", Shape("key", offers=accepted(annotation))
            else:
                yield f"{path}.{name}", attribute(annotation, is_writable=not is_frozen)


def is_constructed_by_programs(cls: type) -> bool:
    """A client makes its own parts, such as `AsyncReader`, and the blocking classes that wrap them."""
    return cls.__name__ == "AsyncClient" or not cls.__name__.startswith(("Async", "_"))


def assigned(cls: type) -> set[str]:
    """The public attributes that a class's constructor assigns."""
    constructor = vars(cls).get("__init__")
    if not inspect.isfunction(constructor) or not Path(constructor.__code__.co_filename).is_file():
        return set()
    nodes = ast.walk(ast.parse(textwrap.dedent(inspect.getsource(constructor.__code__))))
    stores = [it for it in nodes if isinstance(it, ast.Attribute) and isinstance(it.ctx, ast.Store)]
    return {it.attr for it in stores if ast.unparse(it.value) == "self" and not it.attr.startswith("_")}


def attribute(annotation: Any, is_writable: bool) -> Shape:
    offers = {"assignment"} if is_writable else set()
    return Shape("attribute", frozenset(offers), returned(annotation), is_open=annotation is Any)


def function(path: str, value: Callable[..., Any], prefix: str, skipped: bool) -> Iterator[tuple[str, Shape]]:
    """`skipped` says that the first parameter is the object or its class."""
    signature = inspect.signature(value)
    demands = set()
    for position, it in enumerate(list(signature.parameters.values())[skipped:], 1):
        offers = set(accepted(it.annotation))
        if it.kind in (it.VAR_POSITIONAL, it.VAR_KEYWORD):
            is_keyword = it.kind is it.VAR_KEYWORD
            name = "**" if is_keyword else "*"
            if is_keyword and typing.get_origin(it.annotation) is typing.Unpack:
                for key, annotation in inspect.get_annotations(typing.get_args(it.annotation)[0]).items():
                    yield f"{path}({key})", Shape(offers=accepted(annotation) | {"its keyword"})
                continue
        else:
            name = str(position) if it.kind is it.POSITIONAL_ONLY else it.name
            offers |= {f"its position {position}"} if it.kind is not it.KEYWORD_ONLY else set()
            offers |= {"its keyword"} if it.kind is not it.POSITIONAL_ONLY else set()
            demands |= {f"the required parameter {name}"} if it.default is it.empty else set()
        yield f"{path}({name})", Shape(offers=frozenset(offers))
    kind = "coroutine function" if inspect.iscoroutinefunction(value) else "function"
    yield path, Shape(prefix + kind, demands=frozenset(demands))
    # No program uses a result that is always `None`, so such a function may begin to return something.
    result = signature.return_annotation
    yield f"{path}()", Shape(demands=returned(result), is_open=alternatives(result) <= {"None"})


def accepted(annotation: Any) -> frozenset[str]:
    """A callback may get further forms, so its parameters are left to the releases' tests."""
    kinds = (re.sub(r"^Callable\[\[.*?\], ", "Callable[..., ", it) for it in alternatives(annotation))
    return frozenset(f"the type {it}" for it in kinds)


def returned(annotation: Any) -> frozenset[str]:
    return frozenset(f"the result {it}" for it in alternatives(annotation))


def alternatives(annotation: Any) -> set[str]:
    """The members of a union, without the names of modules, so that a class may move between private modules."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Union:
        return {it for argument in arguments for it in alternatives(argument)}
    if origin is typing.Literal:
        return set(map(repr, arguments))
    if annotation in (Any, inspect.Parameter.empty):
        return set()
    text = annotation.__forward_arg__ if isinstance(annotation, typing.ForwardRef) else annotation
    text = text if isinstance(text, str) else inspect.formatannotation(text)
    text = re.sub(r"ForwardRef\('(.*?)'\)", r"\1", text).replace("NoneType", "None")
    return set(re.split(r" \| (?![^\[]*\])", re.sub(r"\b(?:[a-z_]\w*\.)+|['~]", "", text)))


if __name__ == "__main__":
    sys.path.insert(0, sys.argv[1])
    # Only the libraries' bytecode is cached. That of a temporary directory would stay in the cache for ever.
    for library in ("grpc", "pytest"):
        importlib.import_module(library)
    sys.dont_write_bytecode = True
    sys.stdout.buffer.write(pickle.dumps({f"Python {path}": shape for path, shape in package()}))
