"""Runs the examples of each page that asks for it, and checks all users' pages. See docs/internals/testing.md."""

import os
import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest
from manual_names import unknown_names
from manual_pages import MISLEADING_LANGUAGES, RUN_LANGUAGES, SHELL_LANGUAGES, Block, PageError, blocks_of, parse
from manual_runner import REPOSITORY, SKIPPED, pages_at_once, run_page

PAGES = sorted(str(it.relative_to(REPOSITORY)) for glob in ("*.md", "docs/**/*.md") for it in REPOSITORY.glob(glob))
TRANSLATIONS = [page for page in PAGES if page.endswith(".zh-CN.md")]
CONTRIBUTORS_PAGES = ("CONTRIBUTING.md", "docs/ARCHITECTURE.md", "docs/design/", "docs/internals/")
USERS_PAGES = {
    page: text
    for page in PAGES
    if page not in TRANSLATIONS and not page.startswith(CONTRIBUTORS_PAGES)
    if "\n<!-- Generated" not in (text := (REPOSITORY / page).read_text())
}

Runs = dict[str, Future[subprocess.CompletedProcess[str]]]


def is_run(page: str) -> bool:
    """A malformed page counts as run, so that its own test reports the mistake."""
    try:
        return parse((REPOSITORY / page).read_text()).nodes is not None
    except PageError:
        return True


@pytest.fixture(scope="module")
def runs(request: pytest.FixtureRequest) -> Iterator[Runs]:
    """Starts the selected pages side by side."""
    tests = [it for it in request.session.items if isinstance(it, pytest.Function) and it.function is test_page]
    pages = [str(test.callspec.params["page"]) for test in tests]
    environment = dict(os.environ)

    with ThreadPoolExecutor(pages_at_once()) as threads:
        yield {page: threads.submit(run_page, REPOSITORY, Path(page), environment) for page in pages}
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


def test_each_example_is_run_or_has_a_reason() -> None:
    untested = [
        f"{page}:{block.line}"
        for page, text in USERS_PAGES.items()
        if not is_run(page)
        for block in blocks_of(text)
        if block.language in RUN_LANGUAGES | MISLEADING_LANGUAGES and not block.is_skipped
    ]
    assert not untested, "give the page `<!-- test: page -->`, or the block `<!-- test: skip, REASON -->`"


def has_scaffolding(block: Block) -> bool:
    """In Python, a comment on its line marks a `sleep` that belongs to the example, such as a worker's work."""
    if block.language in SHELL_LANGUAGES:
        pattern = r"\bsleep\b|(^|[;&|(]) *(until|while(?! +read\b)) |> */dev/null"
    else:
        pattern = r"\bsleep\((?!.*  # \w)"
    return re.search(pattern, block.code, re.MULTILINE) is not None


def test_no_example_shows_the_scaffolding_of_its_test() -> None:
    found = [
        f"{page}:{block.line}"
        for page, text in USERS_PAGES.items()
        for block in blocks_of(text)
        if block.language in RUN_LANGUAGES | MISLEADING_LANGUAGES and has_scaffolding(block)
    ]
    assert not found, "wait with `<!-- test: retry -->` or in a hidden command, and don't discard output"


@pytest.mark.parametrize(
    ("language", "code", "is_scaffolding"),
    [
        ("sh", "quorate dev --detach; sleep 2", True),
        ("sh", "true\nuntil quorate cluster health; do :; done", True),
        ("sh", "while ! quorate cluster health; do :; done", True),
        ("sh", "quorate topic create a >/dev/null", True),
        ("sh", "cat groups | while read -r group; do echo $group; done  # runs until the end", False),
        ("python", "time.sleep(1)", True),
        ("python", "time.sleep(1)  # stands for the work", False),
    ],
)
def test_scaffolding_is_recognised(language: str, code: str, is_scaffolding: bool) -> None:
    assert has_scaffolding(Block(1, language, code, is_skipped=False)) == is_scaffolding


def test_the_commands_options_and_settings_that_pages_name_exist() -> None:
    unknown = {page: names for page, text in USERS_PAGES.items() if (names := unknown_names(text))}
    assert not unknown, "correct these names, regenerate the reference, or list a foreign name in manual_names.py"


@pytest.mark.parametrize(
    ("text", "unknown"),
    [
        ("`quorate --key-file a.key topic list -o json`, `--queue=false`, `node.id` and `node.toml`", []),
        ("Run `quorate topic\nmake orders`.", ["quorate topic make"]),
        ("`quorate topic ls --queue` or `--no-queue`", ["--no-queue", "quorate topic ls --queue"]),
        ("```sh\nid=$(quorate pub a 'b; --c' \\\n  --nothing) | jq --raw-output\n```", ["quorate pub --nothing"]),
        ("`node.number` and `quorate server --set nodes.id=1`", ["node.number", "nodes.id"]),
        ("```toml\n[node]\nid = 1\nnumber = 1\n\n[dependencies]\nserde = 1\n```", ["node.number"]),
    ],
)
def test_unknown_names_are_found(text: str, unknown: list[str]) -> None:
    assert unknown_names(text) == unknown
