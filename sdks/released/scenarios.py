"""Runs the Python and Go cases of each release's `sdks/scenarios` against today's node, with the release's SDKs."""

import argparse
import re
from pathlib import Path

import runs
from languages import Go, Python, Results
from releases import RELEASES, Failure, exit_with

# The scenarios are a release's worker contract, which 0.2.0 didn't have yet.
RELEASES_WITH_CONTRACT = [release for release in RELEASES if release.version != "0.2.0"]
# The names of scenarios begin with this, so that an exception can tell them from the tests of the Python SDK.
PREFIX = "scenarios/"
# These files check the release's own manual and helpers, and start no node.
FILES_WITHOUT_NODES = ("test_page.py", "test_programs.py")


class Scenarios(Python):
    name = "scenarios"

    def pytest(self) -> list[str]:
        options = [f"--rootdir={self.sdk}", "--timeout=300"]
        return ["env", f"GO_PROGRAM={self.tree / 'go-scenario'}", *super().pytest(), *options]

    def prepare(self) -> list[str]:
        Python(self.tree).install()
        Go(self.tree).build_scenario_program(self.tree / "go-scenario")
        remove_rust(self.sdk / "programs.py")
        listed = self.call(*self.pytest(), "--collect-only", "-q", *(f"--ignore={it}" for it in FILES_WITHOUT_NODES))
        return [PREFIX + test for test in re.findall(r"^\S+\.py::.*", listed, re.MULTILINE)]

    @staticmethod
    def argument_for(test: str) -> str:
        return test.removeprefix(PREFIX)

    @staticmethod
    def results(report: str, output: str) -> Results:
        results = Python.results(report, output)
        results.passed = {PREFIX + test for test in results.passed}
        results.failed = {PREFIX + test for test in results.failed}
        results.skipped = {PREFIX + test for test in results.skipped}
        return results


def remove_rust(programs: Path) -> None:
    """Removes Rust from the scenarios' table of programs, because its program would need a build of the release.

    Leaving out the Rust cases by name wouldn't be enough: some scenarios use all languages of that table together.
    """
    text, count = re.subn(r'^    "rust": .*,\n', "", programs.read_text(), flags=re.MULTILINE)
    if count != 1:
        raise Failure(f"{programs} has no single line for the Rust program. Adapt {__file__} to its format.")
    programs.write_text(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("-k", default="", metavar="TEXT", help="a part of `RUN TEST`, such as `0.3.0` or `test_sagas`")
    text = parser.parse_args().k
    all_runs = [runs.new_run(release, Scenarios, "own") for release in reversed(RELEASES_WITH_CONTRACT)]
    # Each run already starts as many programs at once as a small machine can bear.
    runs.execute("released-scenarios", all_runs, text, runs_at_once=1)


if __name__ == "__main__":
    exit_with(main)
