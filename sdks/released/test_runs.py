"""The exceptions, and how the results of a run are read."""

import json
from pathlib import Path

import pytest

import exceptions
import runs
from languages import Go, Python, Results
from releases import RELEASES, Failure
from scenarios import Scenarios

ENTRY = '[[test]]\nname = "a.py::test_a"\nreleases = ["0.2.0"]\nsdks = ["current"]\nprivate = "sets `_a`"\n'


def test_an_exception_applies_only_to_its_runs() -> None:
    parsed = exceptions.parse(ENTRY)
    assert parsed.of_run("python", "0.2.0", "current") == ["a.py::test_a"]
    for run in [("go", "0.2.0", "current"), ("python", "0.3.0", "current"), ("python", "0.2.0", "own")]:
        assert parsed.of_run(*run) == []


@pytest.mark.parametrize(
    ("old", "new"),
    [("private", "flaky"), ("sets `_a`", ""), ("0.2.0", "0.2.1"), ('"current"', ""), ("[[test]]", "[[tests]]")],
)
def test_a_malformed_exception_is_refused(old: str, new: str) -> None:
    with pytest.raises(Failure):
        exceptions.parse(ENTRY.replace(old, new))


def test_a_fault_of_a_released_sdk_does_not_excuse_the_current_sdk() -> None:
    entry = ENTRY.replace("private", "own_fault")
    assert exceptions.parse(entry.replace("current", "own")).of_run("python", "0.2.0", "own") == ["a.py::test_a"]
    with pytest.raises(Failure, match="only the release's own SDK"):
        exceptions.parse(entry)


def test_an_exception_matches_whole_names_and_must_match_one() -> None:
    tests = ["a[1]", "a[2]", "ab"]
    assert exceptions.without(tests, ["a"]) == ["ab"]
    assert exceptions.without(tests, ["a[2]"]) == ["a[1]", "ab"]
    with pytest.raises(Failure, match="matches no test: b"):
        exceptions.without(tests, ["b"])


def test_an_error_after_a_python_test_fails_it() -> None:
    cases = '<testcase classname="tests.m" name="a[1]"/><testcase classname="tests.m" name="b"><error/></testcase>'
    results = Python.results(f"<testsuite>{cases}</testsuite>", "")
    assert (results.passed, results.failed) == ({"m.py::a[1]"}, {"m.py::b"})


def test_a_go_test_that_never_ends_has_failed() -> None:
    events = [("TestA", "pass"), ("TestB", "run"), ("TestB/part", "pass")]
    results = Go.results("\n".join(json.dumps({"Test": test, "Action": action}) for test, action in events))
    assert (results.passed, results.failed) == ({"TestA"}, {"TestB"})


def test_the_current_sdk_gets_only_the_tests_of_the_release(tmp_path: Path) -> None:
    own, current = (runs.Run(RELEASES[0], sdk, Go(tmp_path / sdk), ["guide_test.go"]) for sdk in exceptions.SDKS)
    own.assemble()
    current.assemble()
    tests = [{it.name: it.read_text() for it in run.language.sdk.rglob("*_test.go")} for run in (own, current)]
    assert tests[0] == tests[1] and "main_test.go" in tests[0] and "guide_test.go" not in tests[0]
    assert [(run.language.sdk / "store.go").exists() for run in (own, current)] == [False, True]
    assert own.content() != current.content()


@pytest.mark.parametrize(("second", "pending"), [(Results(passed={"b", "c"}), []), (Results(failed={"b"}), ["b", "c"])])
def test_failed_and_unreached_tests_are_repeated_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, second: Results, pending: list[str]
) -> None:
    results = [Results(passed={"a"}, failed={"b"}), second]
    monkeypatch.setattr(Go, "run", lambda *_: results.pop(0))
    run = runs.Run(RELEASES[0], "own", Go(tmp_path), [], pending=["a", "b", "c"])
    run.attempt([])
    runs.repeat_alone(run, [])
    assert (run.pending, results) == (pending, [])


def test_a_version_selects_only_its_runs_and_the_name_of_a_test_all_runs() -> None:
    all_runs = [runs.new_run(release, Go, "own") for release in RELEASES]
    assert [str(run) for run in runs.selected(all_runs, "0.4.0")] == ["go-0.4.0-own"]
    assert runs.selected(all_runs, "TestTheGuide") == all_runs


def test_a_scenario_has_the_same_name_in_exceptions_and_results() -> None:
    parsed = exceptions.parse(ENTRY.replace("a.py", "scenarios/a.py").replace("current", "own"))
    results = Scenarios.results('<testcase classname="a" name="test_a"><failure/></testcase>', "")
    assert parsed.of_run("scenarios", "0.2.0", "own") == list(results.failed) == ["scenarios/a.py::test_a"]
    assert parsed.of_run("python", "0.2.0", "own") == []
