"""Runs the guides to Kafka's and Google's clients with the manual's runner.

The suite `python`, which runs all other pages, lacks those clients. So these pages mark their blocks as skipped, and
this test turns the marks into the runner's instructions.
"""

import functools
import os
from pathlib import Path

import pytest
import released_manual
from conftest import DEAD_PROXY, FIRST_PORTS
from manual_runner import REPOSITORY, run_page

INSTRUCTIONS = {
    "<!-- test: skip, test_guides.py runs it -->": "",
    "<!-- test: skip, test_guides.py runs it in the background -->": "<!-- test: background -->",
    "<!-- test: skip, test_guides.py retries it -->": "<!-- test: retry -->",
}


def runnable(text: str, port: int) -> str:
    """Returns a copy of a page that starts one node on a port of this suite, and runs the marked blocks against it."""
    for mark, instruction in INSTRUCTIONS.items():
        text = text.replace(mark, instruction)
    assert "test_guides.py" not in text, "the page has a mark that this test doesn't know"

    # The two comments replace the title and the empty line after it, so that errors name the page's own lines.
    _title, _empty, body = text.replace("127.0.0.1:50051", f"127.0.0.1:{port}").split("\n", 2)
    start = f"quorate dev --detach --nodes 1 --first-port {port}"
    return f"<!-- test: page, no cluster -->\n<!-- test: run {start} -->\n{body}"


def failure_of(directory: Path, text: str) -> str | None:
    (directory / "page.md").write_text(runnable(text, next(FIRST_PORTS)))
    env = {**os.environ, "https_proxy": DEAD_PROXY, "http_proxy": DEAD_PROXY, "no_proxy": "127.0.0.1"}

    done = run_page(directory, Path("page.md"), env)
    return f"{done.stdout}{done.stderr}(status {done.returncode})" if done.returncode else None


@pytest.mark.parametrize("page", ["guides/kafka.md", "clients/google-pubsub.md"])
def test_a_guide_works_as_printed(page: str, tmp_path: Path) -> None:
    failure = failure_of(tmp_path, (REPOSITORY / "docs" / page).read_text())
    assert not failure, failure


@pytest.mark.parametrize("page", released_manual.CLIENT_GUIDES)
def test_a_released_guide_still_works(page: str, tmp_path: Path) -> None:
    problems = released_manual.load().problems(page, functools.partial(failure_of, tmp_path))
    assert not problems, "\n".join(problems)
