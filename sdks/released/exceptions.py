"""Reads exceptions.toml, which describes its own format."""

import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from releases import HERE, RELEASES, Failure

FILE = HERE / "exceptions.toml"
SDKS = ("own", "current")
REASONS = ("corrected", "contradicted", "private", "packaging", "own_fault")


@dataclass(frozen=True)
class Exceptions:
    tests: list[tuple[str, str, str]]
    """A release's version, an SDK, and the name of a test or a file."""
    changes: list[str]

    def of_run(self, language: str, version: str, sdk: str) -> list[str]:
        names = [name for *run, name in self.tests if run == [version, sdk]]
        return [name for name in names if language_of(name) == language]


def language_of(test: str) -> str:
    if test.startswith("scenarios/"):
        return "scenarios"
    return "python" if ".py" in test else "go"


def load() -> Exceptions:
    return parse(FILE.read_text())


def parse(text: str) -> Exceptions:
    tables = tomllib.loads(text)
    require(tables.keys() <= {"test", "name"}, "only [[test]] and [[name]] are known", list(tables))
    tests = []
    for it in tables.get("test", []):
        reasons = [key for key in REASONS if it.get(key)]
        is_complete = len(reasons) == 1 and it.keys() == {"name", "releases", "sdks", *reasons}
        require(is_complete, f"an entry has name, releases, sdks, and one of {', '.join(REASONS)}", it)
        require(is_among(it["releases"], (release.version for release in RELEASES)), "unknown releases", it)
        require(is_among(it["sdks"], SDKS), "unknown sdks", it)
        require("own_fault" not in it or it["sdks"] == ["own"], "own_fault excuses only the release's own SDK", it)
        tests += [(version, sdk, it["name"]) for version in it["releases"] for sdk in it["sdks"]]
    for it in tables.get("name", []):
        require(it.keys() == {"change", "compatible"} and all(it.values()), "an entry has change and compatible", it)
    return Exceptions(tests, [it["change"] for it in tables.get("name", [])])


def is_among(values: list[str], known: Iterable[str]) -> bool:
    return bool(values) and set(values) <= set(known)


def require(condition: bool, rule: str, entry: Any) -> None:
    if not condition:
        raise Failure(f"{FILE}: {rule}: {entry}")


def without(tests: list[str], excepted: list[str]) -> list[str]:
    """The tests that no exception names."""

    def matches(name: str, test: str) -> bool:
        return name in (test, test.partition("[")[0])

    for name in excepted:
        require(any(matches(name, test) for test in tests), "an exception matches no test", name)
    return [test for test in tests if not any(matches(name, test) for name in excepted)]
