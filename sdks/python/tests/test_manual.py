"""Runs the examples of each page that asks for it. docs/internals/testing.md explains the comments in the pages."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import manual_runner
import pytest
from manual_pages import PageError, parse
from manual_runner import REPOSITORY, SKIPPED, has_own_network

PAGES = sorted(str(it.relative_to(REPOSITORY)) for glob in ("*.md", "docs/**/*.md") for it in REPOSITORY.glob(glob))
TRANSLATIONS = [page for page in PAGES if page.endswith(".zh-CN.md")]
# More clusters at once would wait for the disk.
PAGES_AT_ONCE_MAX = 4

Runs = dict[str, Future[subprocess.CompletedProcess[str]]]


def is_run(page: str) -> bool:
    """A malformed page counts as run, so that its own test reports the mistake."""
    try:
        return parse((REPOSITORY / page).read_text()).nodes is not None
    except PageError:
        return True


def run_page(page: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, manual_runner.__file__, page]
    return subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def runs(request: pytest.FixtureRequest) -> Iterator[Runs]:
    """Starts the selected pages side by side. They use the default ports, so without namespaces they take turns."""
    tests = [it for it in request.session.items if isinstance(it, pytest.Function) and it.function is test_page]
    pages = [str(test.callspec.params["page"]) for test in tests]
    at_once = min(len(os.sched_getaffinity(0)), PAGES_AT_ONCE_MAX) if has_own_network() else 1

    with ThreadPoolExecutor(at_once) as threads:
        yield {page: threads.submit(run_page, page) for page in pages}
        threads.shutdown(cancel_futures=True)


@pytest.mark.timeout(0)  # The runner limits the time of each block, and names the block that hangs.
@pytest.mark.parametrize("page", [page for page in PAGES if is_run(page)])
def test_page(page: str, runs: Runs) -> None:
    done = runs[page].result()
    if done.returncode == SKIPPED:
        pytest.skip(done.stderr.strip())
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)


def examples(page: str) -> list[tuple[str, str]]:
    """Returns each block's language and text. Diagrams are left out, because their labels are translated."""
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", (REPOSITORY / page).read_text(), re.DOTALL | re.MULTILINE)
    return [(language, text) for language, text in blocks if language != "mermaid"]


@pytest.mark.parametrize("translation", TRANSLATIONS)
def test_a_translation_has_the_examples_of_the_english_page(translation: str) -> None:
    english = examples(translation.replace(".zh-CN.md", ".md"))
    assert english
    assert examples(translation) == english
    assert not is_run(translation), "the English page's run covers both, so leave out the comments for the runner"
