"""Runs the Python and Go tests of each release against today's node, with its own SDK and with the current one."""

import argparse
import os
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import exceptions
import unchanged
from languages import Go, Language, Python
from releases import RELEASES, ROOT, Failure, Release, current_files, exit_with, program_in, work_directory

# The tests mostly wait. With more runs at once, the nodes would miss their heartbeats.
RUNS_PER_PROCESSOR = 2
# If more tests of one run fail, the cause isn't a slow machine, and they aren't repeated.
REPEATED_MAX = 5


@dataclass
class Run:
    release: Release
    sdk: str
    language: Language
    excepted: list[str]
    pending: list[str] = field(default_factory=list)
    """The selected tests that have neither passed nor skipped themselves."""
    failed: set[str] = field(default_factory=set)
    passed: int = 0
    attempts: int = 0
    seconds: float = 0
    output: str = ""

    def __str__(self) -> str:
        return self.language.tree.name

    def assemble(self) -> None:
        """Makes a copy of the release, whose tests read its manual, and replaces the SDK if the run asks for it."""
        tree, sdk = self.language.tree, self.language.sdk
        self.release.extract(tree, ("sdks", "docs", "README.md", "LICENSE"))
        if self.sdk == "current":
            for path in list(sdk.rglob("*")):
                if path.is_file() and not self.language.is_test(path.relative_to(sdk)):
                    path.unlink()
            for name in current_files(str(sdk.relative_to(tree))):
                if not self.language.is_test((tree / name).relative_to(sdk)):
                    (tree / name).parent.mkdir(parents=True, exist_ok=True)
                    shutil.copy(ROOT / name, tree / name)
        # A file is removed, because it may not even compile or import.
        for name in filter(is_file, self.excepted):
            found = [path for path in sdk.rglob(name) if self.language.is_test(path.relative_to(sdk))]
            exceptions.require(len(found) == 1, f"an exception matches no single file of {self}", name)
            found[0].unlink()

    def content(self) -> object:
        """Two runs with equal content do the same."""
        sdk = self.language.sdk
        files = {path.relative_to(sdk): path.read_bytes() for path in sdk.rglob("*") if path.is_file()}
        return self.release, sorted(self.excepted), files

    def prepare(self, text: str) -> None:
        tests = exceptions.without(self.language.prepare(), [it for it in self.excepted if not is_file(it)])
        if not tests:
            raise Failure(f"No tests were found in {self.language.sdk}.")
        self.pending = [test for test in dict.fromkeys(tests) if text in f"{self} {test}"]
        # A test that was asked for by its name runs in any case.
        if self.sdk == "current" and text in str(self):
            self.leave_out_unchanged_tests()

    def leave_out_unchanged_tests(self) -> None:
        """The SDK's own suite already runs these tests with the current SDK and today's node."""
        same = unchanged.tests(self.language.name, self.language.tree, ROOT)
        changed = [test for test in self.pending if test.partition("[")[0] not in same]
        print(f"{self}: {len(changed)} of {len(self.pending)} tests have changed or gone since the release")
        self.pending = changed

    def attempt(self, prefix: list[str]) -> None:
        self.attempts += 1
        began = time.monotonic()
        results = self.language.run(self.pending, prefix, self.language.tree / f"attempt-{self.attempts}.log")
        self.seconds += time.monotonic() - began
        self.passed += len(results.passed)
        self.pending = [test for test in self.pending if test not in results.passed | results.skipped]
        self.failed, self.output = results.failed, results.output
        for test in sorted(results.skipped):
            print(f"skipped: {self} {test}")
        counts = f"{self.passed} passed, {len(self.pending)} didn't, {len(self.excepted)} exception(s)"
        print(f"{self}: {counts}, after {self.seconds:.0f} s", flush=True)


def is_file(name: str) -> bool:
    return name.endswith((".py", ".go"))


def isolation() -> list[str]:
    """The command that gives a run its own ports, or nothing. Another run could take those of a killed node."""
    prefix = [str(ROOT / "sdks/own-network.sh")]
    works = subprocess.run([*prefix, "true"], check=False).returncode == 0
    return prefix if works else []


def new_run(release: Release, language: type[Language], sdk: str) -> Run:
    tree = work_directory() / "runs" / f"{language.name}-{release.version}-{sdk}"
    return Run(release, sdk, language(tree), exceptions.load().of_run(language.name, release.version, sdk))


def selected(runs: list[Run], text: str) -> list[Run]:
    """The runs that the first word of `text` names. If it names none, it may name a test of any run."""
    return [run for run in runs if text.partition(" ")[0] in str(run)] or runs


def assemble_distinct(runs: list[Run]) -> list[Run]:
    distinct: list[Run] = []
    for run in runs:
        run.assemble()
        if distinct and distinct[-1].content() == run.content():
            print(f"{run}: left out, because it is identical to {distinct[-1]}")
        else:
            distinct.append(run)
    return distinct


def repeat_alone(run: Run, prefix: list[str]) -> None:
    """A released test can't be repaired if it depends on timing, so it gets one more attempt on a quiet machine."""
    if not run.pending or len(run.failed) > REPEATED_MAX:
        return
    failed = run.failed
    print(f"\n--- {run}, first attempt\n{run.output}", flush=True)
    run.attempt(prefix)
    for test in sorted(failed.difference(run.pending)):
        print(f"flaky: {run} {test} passed only when it was repeated")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("-k", default="", metavar="TEXT", help="a part of `RUN TEST`, such as `go-0.2.0-own TestSaga`")
    text = parser.parse_args().k
    # The longest runs come first.
    runs = [
        new_run(release, language, sdk)
        for release in reversed(RELEASES)
        for language in (Python, Go)
        for sdk in exceptions.SDKS
    ]
    execute("released", runs, text, RUNS_PER_PROCESSOR * len(os.sched_getaffinity(0)))


def execute(suite: str, runs: list[Run], text: str, runs_at_once: int) -> None:
    """Runs the tests that `text` selects. `suite` is the name under which `cargo xtask test` repeats them."""
    os.environ.update(QUORATE_BIN=program_in("QUORATE_BIN"), GOWORK="off")
    runs = assemble_distinct(selected(runs, text))
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as threads:
        list(threads.map(lambda run: run.prepare(text), runs))
    if not any(run.pending or text in str(run) for run in runs):
        raise Failure(f"No test's name contains {text!r}.")
    runs = [run for run in runs if run.pending]

    prefix = isolation()
    if not prefix:
        print("No network namespace can be created, so the runs take turns.")
    print(f"{len(runs)} run(s); their output is in {work_directory() / 'runs'}", flush=True)
    with ThreadPoolExecutor(runs_at_once if prefix else 1) as threads:
        list(threads.map(lambda run: run.attempt(prefix), runs))
    for run in runs:
        repeat_alone(run, prefix)
    conclude(suite, [run for run in runs if run.pending])


def conclude(suite: str, failed: list[Run]) -> None:
    for run in failed:
        print(f"\n--- {run}\n{run.output}", flush=True)
    lines = [f"  cargo xtask test {suite} '{run} {test}'" for run in failed for test in sorted(run.failed) or [""]]
    if lines:
        advice = f"Mend the break. Only the reasons in {exceptions.FILE} excuse a test."
        raise Failure("\n".join(["Tests of a release failed. To repeat them:", *lines, advice]))


if __name__ == "__main__":
    exit_with(main)
