"""Runs the last release's manual against the current binary and SDKs, as far as its code has changed since."""

import functools
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest
import released_manual
from manual_runner import REPOSITORY, SKIPPED, TIMEOUT_SECONDS, pages_at_once, run_page
from released_manual import CLIENT_GUIDES, is_run, mistakes_in
from released_programs import GO_PAGE, converter

MANUALS = released_manual.load()
PAGES = [page for page, text in MANUALS.released.items() if converter(page) or (page.endswith(".md") and is_run(text))]
# A block of a converted page may compile an SDK with all its dependencies.
BUILD_SECONDS = 1_200

Checks = dict[str, Future[list[str]]]


def run(page: str, environment: dict[str, str], text: str) -> str | None:
    if page == GO_PAGE and shutil.which("go"):
        # A page has no network.
        subprocess.run(["go", "-C", REPOSITORY / "sdks/go", "mod", "download"], env=environment, check=True)

    convert = converter(page)
    with tempfile.TemporaryDirectory() as directory:
        # Under its own path, a page's errors name its lines in the release.
        copy = Path(directory, f"{page}.converted" if convert else page)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(convert(text) if convert else text)
        timeout = BUILD_SECONDS if convert else TIMEOUT_SECONDS
        done = run_page(Path(directory), copy.relative_to(directory), environment, timeout)

    if done.returncode == SKIPPED:
        pytest.skip(done.stderr.strip())
    return f"{done.stdout}{done.stderr}(status {done.returncode})" if done.returncode else None


@pytest.fixture(scope="module")
def checks(request: pytest.FixtureRequest) -> Iterator[Checks]:
    """Starts the checks of the selected pages side by side."""
    functions = [it for it in request.session.items if isinstance(it, pytest.Function)]
    pages = [str(it.callspec.params["page"]) for it in functions if it.function is test_released_page]
    environment = dict(os.environ)

    with ThreadPoolExecutor(pages_at_once()) as threads:
        yield {
            page: threads.submit(MANUALS.problems, page, functools.partial(run, page, environment)) for page in pages
        }
        threads.shutdown(cancel_futures=True)


@pytest.mark.timeout(0)  # The runner limits the time of each block, and names the block that hangs.
@pytest.mark.parametrize("page", PAGES)
def test_released_page(page: str, checks: Checks) -> None:
    if problems := checks[page].result():
        pytest.fail("\n".join(problems), pytrace=False)


def test_each_break_names_released_code_and_its_upgrade_step() -> None:
    pages = {page: MANUALS.released[page] for page in (*PAGES, *CLIENT_GUIDES)}
    assert mistakes_in(MANUALS.breaks, pages, (REPOSITORY / "CHANGELOG.md").read_text()) == []
