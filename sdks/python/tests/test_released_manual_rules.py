"""Tests the check of the released manual itself, mostly with small pages that need no cluster."""

import functools
import os
from dataclasses import replace

import pytest
from released_manual import Break, Manuals, files_at, mistakes_in
from released_programs import NO_CLUSTER, block
from test_released_manual import MANUALS, PAGES, run

PAGE = "docs/shop.md"
FIRST = block("sh", "echo tea") + block("text", "tea")
SECOND = block("sh", "echo milk") + block("text", "milk")
WORKING = NO_CLUSTER + FIRST + SECOND
# This page uses a command that no longer exists, in its line 11.
BROKEN = NO_CLUSTER + FIRST + "\nThen say it:\n" + block("sh", "say_it milk") + block("text", "milk")
RENAME = Break(PAGE, "say_it", "echo", "Rename `say_it`")
CHANGELOG = """# Changelog
## 0.6.0
- **Rename
  `say_it`.** It is `echo` now.
- Tea is **hotter**.
## 0.5.0
- **Update `tzdata` first.**
"""


def problems(released: str, *breaks: Break, page: str = PAGE) -> list[str]:
    """Checks a released page that the current manual no longer has."""
    return Manuals({page: released}, {}, breaks).problems(page, functools.partial(run, page, dict(os.environ)))


@pytest.mark.parametrize(
    ("current", "has_changed"),
    [
        ({PAGE: WORKING}, False),
        ({PAGE: f"# Shop\n\n{NO_CLUSTER}Prose.\n{FIRST}{block('sh', 'ls', 'skip, why not')}{SECOND}"}, False),
        ({"docs/renamed.md": WORKING}, False),
        ({PAGE: WORKING + block("sh", "ls")}, False),
        ({}, True),
        ({PAGE: NO_CLUSTER + FIRST}, True),
        ({PAGE: NO_CLUSTER + block("sh", "ls") + FIRST + SECOND}, True),
        ({PAGE: WORKING.replace("echo milk", "printf milk")}, True),
        ({PAGE: WORKING.replace("text\nmilk", "text\n…")}, True),
        ({PAGE: NO_CLUSTER + FIRST + "<!-- test: skip, it broke -->\n" + SECOND}, True),
        ({PAGE: NO_CLUSTER + FIRST + "<!-- test: run export FIX=1 -->\n" + SECOND}, True),
        ({PAGE: FIRST + SECOND}, True),
        ({PAGE: WORKING + "<!-- test: nonsense -->\n"}, True),
    ],
)
def test_a_page_has_changed_unless_a_current_page_runs_the_same_code(
    current: dict[str, str], has_changed: bool
) -> None:
    assert Manuals({PAGE: WORKING}, current, []).has_changed(PAGE) == has_changed


@pytest.mark.parametrize("page", ["docs/clients/go.md", "docs/guides/kafka.md", "docs/examples/order_saga.py"])
def test_a_change_is_noticed_in_code_that_other_tests_run(page: str) -> None:
    released = MANUALS.released[page]
    assert not Manuals({page: released}, {"moved": released}, []).has_changed(page)
    assert Manuals({page: released}, {page: released.replace("quorate", "other")}, []).has_changed(page)


def test_an_unchanged_page_is_run_only_if_it_has_a_break() -> None:
    assert Manuals({PAGE: WORKING}, {PAGE: WORKING}, []).problems(PAGE, lambda _: "it has run") == []
    assert Manuals({PAGE: WORKING}, {PAGE: WORKING}, [RENAME]).problems(PAGE, lambda _: "it has run")


def test_a_regression_names_the_released_line() -> None:
    assert problems(WORKING) == []
    [problem] = problems(BROKEN)
    assert f"{PAGE}:11: the command failed with status 127" in problem


def test_a_break_excuses_only_what_it_replaces() -> None:
    assert problems(BROKEN, RENAME) == []
    [later] = problems(BROKEN + block("sh", "false"), RENAME)
    assert f"{PAGE}:17: the command failed" in later
    [wrong_step] = problems(BROKEN, replace(RENAME, new="echo sour"))
    assert "the output differs" in wrong_step


def test_a_break_that_the_page_does_not_need_is_refused() -> None:
    needless = Break(PAGE, "echo tea", "printf tea", "Use `printf`")
    [problem] = problems(BROKEN, needless, RENAME)
    assert f"works without {needless}" in problem


def test_a_break_changes_blocks_and_hidden_commands_but_no_prose_or_instruction() -> None:
    page = "To retry:\n<!-- test: run retry -->\n" + block("sh", "retry", "retry")
    changed = "To retry:\n<!-- test: run again -->\n" + block("sh", "again", "retry")
    assert Break(PAGE, "retry", "again", "").apply(page) == changed


@pytest.mark.parametrize(
    ("entry", "field"),
    [
        (replace(RENAME, page="docs/other.md"), "page"),
        (replace(RENAME, old="Then say it"), "old"),
        (replace(RENAME, old=""), "old"),
        (replace(RENAME, old="tea\n```\n```text\ntea"), "old"),
        (replace(RENAME, new="true\n```\n<!-- test: skip, the rest -->\n```sh\n"), "new"),
        (replace(RENAME, step="Rename"), "step"),
        (replace(RENAME, step="hotter"), "step"),
        (replace(RENAME, step="Update `tzdata` first"), "step"),
    ],
)
def test_a_wrong_line_is_refused(entry: Break, field: str) -> None:
    [mistake] = mistakes_in([RENAME, entry], {PAGE: BROKEN}, CHANGELOG)
    assert mistake.startswith(f"{entry}: `{field}` must")


@pytest.mark.parametrize("example", ["docs/examples/bus_worker.py", "docs/examples/order_saga.py"])
def test_a_python_example_is_run(example: str) -> None:
    broken = MANUALS.released[example].replace("\nimport ", "\nimport gone, ", 1)
    assert problems(broken, Break(example, "gone, ", "", "Don't import `gone`"), page=example) == []


def test_the_release_has_pages_of_each_kind() -> None:
    kinds = {"README.md", "docs/guides/sagas.md", "docs/clients/go.md", "crates/client/examples/order_saga.rs"}
    assert kinds <= set(PAGES)


def test_a_missing_commit_says_what_to_do() -> None:
    with pytest.raises(LookupError, match="git fetch --unshallow"):
        files_at("0" * 40)
