"""Checks that the code in the last release's manual still works. docs/internals/testing.md has the rules."""

import functools
import io
import re
import subprocess
import tarfile
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from manual_pages import PageError, blocks_of, parse, replace_in_code
from manual_runner import REPOSITORY

VERSION = "0.5.0"
COMMIT = "afcd454c"
BREAKS_FILE = Path(__file__).with_name("released_breaks.toml")
# The pages, and the programs to which they link.
SOURCES = ("README.md", "docs/**/*.md", "docs/examples/*.py", "crates/client/examples/*.rs")
# The clients of these pages are installed only for jepsen-like-tests/clients/test_guides.py, which checks them.
CLIENT_GUIDES = ("docs/guides/kafka.md", "docs/clients/google-pubsub.md")

# Runs the code in a page's text. Returns what went wrong, or `None`.
type Run = Callable[[str], str | None]


@dataclass(frozen=True)
class Break:
    """What the upgrade step `step` changes in the code of one released page."""

    page: str
    old: str
    new: str
    step: str

    def apply(self, text: str) -> str:
        if self.page.endswith(".md"):
            return replace_in_code(text, self.old, self.new)
        return text.replace(self.old, self.new)


@dataclass(frozen=True)
class Manuals:
    """The texts of the released manual and of the current one, by their paths."""

    released: Mapping[str, str]
    current: Mapping[str, str]
    breaks: Sequence[Break]

    def has_changed(self, page: str) -> bool:
        """False if a current page of any name begins with the same code, because that page's own test runs it."""
        released = self.released[page]
        if not page.endswith(".md"):
            return released not in self.current.values()

        code_of = _steps if is_run(released) else _blocks
        code = code_of(released)
        return not any(code_of(text)[: len(code)] == code for text in self.current.values())

    def problems(self, page: str, run: Run) -> list[str]:
        """Runs a released page with all its breaks applied, which must pass, and without each one, which must fail."""
        breaks = [entry for entry in self.breaks if entry.page == page]
        if not breaks and not self.has_changed(page):
            return []

        if failure := run(_with_breaks(self.released[page], breaks)):
            advice = f"Fix the regression. If the break is deliberate, add a line to {BREAKS_FILE.name}."
            return [f"The code of {VERSION} fails (`git show {COMMIT}:{page}`). {advice}\n{failure}"]
        return [
            f"The page works without {entry}. Remove that line from {BREAKS_FILE.name}."
            for index, entry in enumerate(breaks)
            if not run(_with_breaks(self.released[page], breaks[:index] + breaks[index + 1 :]))
        ]


@functools.cache
def load() -> Manuals:
    current = {str(path.relative_to(REPOSITORY)): path.read_text() for it in SOURCES for path in REPOSITORY.glob(it)}
    breaks = [Break(**entry) for entry in tomllib.loads(BREAKS_FILE.read_text())["breaks"]]
    return Manuals(files_at(COMMIT), current, breaks)


def files_at(commit: str) -> dict[str, str]:
    command = ["git", "-C", str(REPOSITORY), "archive", commit, *(f":(glob){pattern}" for pattern in SOURCES)]
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode:
        advice = "In a shallow clone, run `git fetch --unshallow`."
        raise LookupError(f"git can't read the manual at {commit}: {done.stderr.decode().strip()}. {advice}")

    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        return {member.name: file.read().decode() for member in archive if (file := archive.extractfile(member))}


def is_run(text: str) -> bool:
    return parse(text).nodes is not None


def mistakes_in(breaks: Iterable[Break], pages: Mapping[str, str], changelog: str) -> list[str]:
    """Checks what needs no run. `pages` has the released pages that are tested."""
    steps = _upgrade_steps(changelog)
    mistakes = []
    for entry in breaks:
        if entry.page not in pages:
            mistakes.append(f"{entry}: `page` must be a tested page or program of {VERSION}")
        elif not entry.old or entry.apply(pages[entry.page]) == pages[entry.page]:
            mistakes.append(f"{entry}: `old` must occur in the page's code, and differ from `new`")
        if "```" in entry.new or "-->" in entry.new:
            mistakes.append(f"{entry}: `new` must not end its block or hidden command")
        if entry.step.removesuffix(".") not in steps:
            mistakes.append(f"{entry}: `step` must be the bold beginning of an item in CHANGELOG.md after {VERSION}")
    return mistakes


def _upgrade_steps(changelog: str) -> set[str]:
    """Returns the bold beginnings of the list items in the sections of the versions after the release."""
    since_release, _earlier = re.split(rf"^## {re.escape(VERSION)}\b", changelog, maxsplit=1, flags=re.MULTILINE)
    beginnings = re.findall(r"^(?:-|\d+\.) \*\*(.+?)\*\*", since_release, re.MULTILINE | re.DOTALL)
    return {" ".join(text.split()).removesuffix(".") for text in beginnings}


def _with_breaks(text: str, breaks: Iterable[Break]) -> str:
    for entry in breaks:
        text = entry.apply(text)
    return text


@functools.cache
def _steps(text: str) -> list[object]:
    """Returns all that the runner does with a page. A malformed page does nothing, and fails its own test."""
    with suppress(PageError):
        page = parse(text)
        return [page.nodes, *(replace(step, line=0) for step in page.steps)]
    return []


@functools.cache
def _blocks(text: str) -> list[object]:
    return [(block.language, block.code) for block in blocks_of(text) if block.language != "mermaid"]
