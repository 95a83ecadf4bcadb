"""Runs cases concurrently, in all languages, so that they share a cluster, its faults and their waiting time."""

from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest
from case import Case
from programs import LANGUAGES, Programs
from quorate.testing import DevCluster

Steps = Generator[None]
Body = Callable[[Case], Steps | None]
# The error of each test by its name, or `None` if it has passed.
Outcomes = dict[str, Exception | None]

# More programs that start at once would starve each other on a small machine.
CASES_AT_ONCE = 6
ALL_GROUPS_SECONDS_MAX = 1800
GROUPS: list[CaseGroup] = []


@dataclass
class CaseGroup:
    """Cases with a cluster of their own.

    With a `fault`, the cases are generators. It begins once all have reached their first `yield`, and ends once all
    have reached their second one or their end. A case that fails doesn't stop the others. Groups run one after another,
    but one that `mostly_waits` runs beside them.
    """

    nodes: int = 1
    secure: bool = False
    fault: Callable[[DevCluster], AbstractContextManager[object]] | None = None
    mostly_waits: bool = False

    def __post_init__(self) -> None:
        self._tests: dict[str, tuple[Body, str]] = {}
        GROUPS.append(self)

    def case(self, body: Body) -> Callable[..., None]:
        """Turns a function into a test for each language, which reports the function's outcome."""
        self._tests |= {f"{body.__name__}[{language}]": (body, language) for language in LANGUAGES}

        @pytest.mark.timeout(ALL_GROUPS_SECONDS_MAX)
        @pytest.mark.parametrize("language", LANGUAGES)
        def test(language: str, request: pytest.FixtureRequest, outcomes: Outcomes) -> None:
            if failure := outcomes[request.node.name]:
                raise failure

        return test

    def run(self, selected: set[str], directory: Path) -> Outcomes:
        tests = [test for test in self._tests if test in selected]
        try:
            return self._run(tests, directory) if tests else {}
        except Exception as failure:  # noqa: BLE001 - the group's tests raise it
            return dict.fromkeys(tests, failure)

    def _run(self, tests: list[str], directory: Path) -> Outcomes:
        outcomes: Outcomes = {}

        def steps(number: int, test: str) -> Steps:
            body, language = self._tests[test]
            try:
                (own := directory / test).mkdir()
                with Programs() as programs:
                    yield from body(Case(language, f"{language}{number}", cluster, client, programs, own)) or ()
                outcomes[test] = None
            except Exception as failure:  # noqa: BLE001 - the case's test raises it
                outcomes[test] = failure

        def advance() -> None:
            with ThreadPoolExecutor(CASES_AT_ONCE) as threads:
                list(threads.map(lambda case: next(case, None), cases))

        with DevCluster(self.nodes, secure=self.secure) as cluster, cluster.client() as client, ExitStack() as stack:
            cases = [stack.enter_context(closing(steps(*test))) for test in enumerate(tests)]
            advance()
            if self.fault:
                with self.fault(cluster):
                    advance()
                advance()
        return outcomes


def run_groups(selected: set[str], directory: Path) -> Outcomes:
    outcomes: Outcomes = {}
    with ThreadPoolExecutor(len(GROUPS)) as threads:
        waiting = [threads.submit(group.run, selected, directory) for group in GROUPS if group.mostly_waits]
        for group in GROUPS:
            if not group.mostly_waits:
                outcomes |= group.run(selected, directory)
        for running in waiting:
            outcomes |= running.result()
    return outcomes
