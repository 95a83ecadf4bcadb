"""How the tests of each SDK are prepared, listed and run."""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

from releases import Failure


@dataclass
class Results:
    """The tests that have ended. After a panic or a timeout, the remaining ones are in none of these."""

    passed: set[str] = field(default_factory=set)
    failed: set[str] = field(default_factory=set)
    skipped: set[str] = field(default_factory=set)
    output: str = ""


class Language(ABC):
    """The tests in `tree`, a copy of a release, with the SDK that this copy has."""

    name: str

    def __init__(self, tree: Path) -> None:
        self.tree = tree
        self.sdk = tree / "sdks" / self.name

    @staticmethod
    @abstractmethod
    def is_test(path: Path) -> bool:
        """Whether a file, relative to the SDK's directory, belongs to the tests."""

    @abstractmethod
    def prepare(self) -> list[str]:
        """Does all that needs the network, and lists the tests."""

    @abstractmethod
    def run(self, tests: list[str], prefix: list[str], log: Path) -> Results:
        """Runs the tests under the command `prefix`, and writes their output to `log`."""

    def call(self, *command: str | Path) -> str:
        done = subprocess.run(command, cwd=self.sdk, capture_output=True, text=True, check=False)
        if done.returncode:
            raise Failure(f"`{' '.join(map(str, command))}` failed in {self.sdk}:\n{done.stdout}{done.stderr}")
        return done.stdout

    def call_logged(self, command: list[str], log: Path) -> int:
        """Uses a file, because a pipe would stay open as long as a leaked node runs."""
        with log.open("w") as file:
            return subprocess.call(command, cwd=self.sdk, stdin=subprocess.DEVNULL, stdout=file, stderr=file)


class Python(Language):
    name = "python"

    @staticmethod
    def is_test(path: Path) -> bool:
        return path.parts[0] == "tests"

    def pytest(self) -> list[str]:
        return [str(self.tree / "venv/bin/python"), "-m", "pytest", "-p", "no:cacheprovider"]

    def install(self) -> None:
        """Installs the SDK's wheel into an environment that shares all other packages with this one."""
        venv, wheels = self.tree / "venv", self.tree / "wheels"
        self.call(sys.executable, "-m", "venv", "--without-pip", venv)
        packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(venv)}))
        (packages / "shared.pth").write_text(sysconfig.get_path("purelib"))
        self.call(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", wheels)
        [wheel] = wheels.iterdir()
        # This wheel has only plain files, so unpacking installs it.
        shutil.unpack_archive(wheel, packages, "zip")

    def prepare(self) -> list[str]:
        self.install()
        return re.findall(r"^tests/(\S+\.py::.*)", self.call(*self.pytest(), "--collect-only", "-q"), re.MULTILINE)

    @staticmethod
    def argument_for(test: str) -> str:
        """The argument that makes pytest run a test."""
        return f"tests/{test}"

    def run(self, tests: list[str], prefix: list[str], log: Path) -> Results:
        selection, report = log.with_suffix(".selection"), log.with_suffix(".xml")
        selection.write_text("\n".join(map(self.argument_for, tests)))
        options = ["-rfEs", "--durations=10", f"--junitxml={report}", f"--basetemp={self.tree / 'tmp'}"]
        self.call_logged([*prefix, *self.pytest(), *options, f"@{selection}"], log)
        return self.results(report.read_text() if report.exists() else "<none/>", log.read_text(errors="replace"))

    @staticmethod
    def results(report: str, output: str) -> Results:
        results = Results(output=output)
        for case in ElementTree.fromstring(report).iter("testcase"):
            module, *classes = case.get("classname", "").removeprefix("tests.").split(".")
            test, outcomes = "::".join((f"{module}.py", *classes, case.get("name", ""))), {it.tag for it in case}
            if outcomes & {"failure", "error"}:
                results.failed.add(test)
            else:
                (results.skipped if "skipped" in outcomes else results.passed).add(test)
        results.passed -= results.failed
        return results


class Go(Language):
    name = "go"

    @staticmethod
    def is_test(path: Path) -> bool:
        return path.name.endswith("_test.go") or "testdata" in path.parts

    def build_scenario_program(self, output: Path) -> None:
        self.call("env", "GOWORK=off", "go", "build", "-buildvcs=false", "-o", output, "./internal/scenario")

    def prepare(self) -> list[str]:
        """`go test -list` would start the tests' cluster, so the names come from the sources."""
        self.call("go", "test", "-vet=off", "-c", "-o", os.devnull, "./...")
        sources = (path.read_text() for path in sorted(self.sdk.rglob("*_test.go")))
        return [it for text in sources for it in re.findall(r"^func (Test\w+)\(\w+ \*testing\.T\)", text, re.MULTILINE)]

    def run(self, tests: list[str], prefix: list[str], log: Path) -> Results:
        options = ["-json", "-vet=off", "-count=1", "-timeout=25m", f"-run=^({'|'.join(tests)})$"]
        self.call_logged([*prefix, "go", "test", *options, "./..."], log)
        return self.results(log.read_text(errors="replace"))

    @staticmethod
    def results(log: str) -> Results:
        results, outputs = Results(), dict[str, str]()
        for line in log.splitlines():
            event = json.loads(line) if line.startswith('{"') else {"Output": line + "\n"}
            test = event.get("Test", "")
            top = test.partition("/")[0]
            outputs[top] = outputs.get(top, "") + event.get("Output", "")
            ended = {"pass": results.passed, "fail": results.failed, "skip": results.skipped}
            if test and test == top and event["Action"] in ended:
                ended[event["Action"]].add(test)
        results.passed -= results.failed
        # A test that has begun and not ended has taken the program down.
        results.failed |= outputs.keys() - results.passed - results.skipped - {""}
        results.output = "".join(text for test, text in outputs.items() if test not in results.passed)
        return results
