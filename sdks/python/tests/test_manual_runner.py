"""Tests the runner of the manual's examples, with small pages that need no cluster."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import manual_runner
import pytest
from manual_pages import PageError, difference, matches, missing_lines, parse
from waiting import TIMEOUT, until

HEADER = "<!-- test: page, no cluster -->\n"


def block(language: str, code: str, *comments: str) -> str:
    return "".join(f"<!-- test: {it} -->\n" for it in comments) + f"```{language}\n{code}\n```\n"


def command_for(directory: Path, *blocks: str) -> list[str]:
    page = directory / "page.md"
    page.write_text(HEADER + "".join(blocks))
    return [sys.executable, manual_runner.__file__, str(page)]


def run(directory: Path, *blocks: str, timeout: float = TIMEOUT) -> subprocess.CompletedProcess[str]:
    command = [*command_for(directory, *blocks), f"--timeout={timeout}"]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_blocks_share_variables_and_files_and_their_output_is_compared(tmp_path: Path) -> None:
    done = run(
        tmp_path,
        block("sh", "mkdir shop; cd shop; item=book; export PRICE=7"),
        block("python", "NAME = 'shop'", "file settings.py"),
        block("toml", "a = 1", "file conf/a.toml"),
        block("sh", "false", "skip, because it fails"),
        block("sh", "echo $item; echo warning >&2; cat conf/a.toml; yes | head -1", "run test $item = book"),
        block("text", "book\nwarning\na = …\ny"),
        block("python", "import os, settings\nprint(settings.NAME, os.environ['PRICE'])"),
        block("text", "shop 7"),
        block("sh", "echo refused; false; echo unreachable", "fails"),
        block("text", "refused"),
        block("sh", "echo >> attempts; wc -l < attempts", "retry"),
        block("text", "2"),
        block("sh", "echo b; echo other; echo a; sleep 1000", "background"),
        block("text", "a\nb"),
        "<!-- test: run kill -INT -- -$BACKGROUND -->\n",
        block("sh", "echo $item"),
        block("text", "book"),
    )
    assert (done.returncode, done.stderr) == (0, "")


THREADS = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor

sys.setswitchinterval(1e-6)
with ThreadPoolExecutor(16) as threads:
    for number in range(16):
        threads.submit(lambda: [print("job", it, "done") for it in range(300)])
print("finished")
threading.Event().wait()
"""


def test_a_running_program_shows_its_lines_and_its_threads_do_not_mix_them(tmp_path: Path) -> None:
    done = run(
        tmp_path,
        block("python", THREADS, "file worker.py"),
        block("sh", "python worker.py | tee lines", "background"),
        block("text", "finished"),
        block("sh", "grep -cE '^job [0-9]+ done$' lines", "retry"),
        block("text", "4800"),
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(
    ("text", "report"),
    [
        (block("sh", "echo one") + block("text", "two"), "3: the output differs"),
        (block("sh", "true\nfalse\ntrue"), "4: the command failed with status 1"),
        (block("sh", "false | cat"), "3: the command failed with status 1"),
        (block("python", "raise SystemExit(3)"), "3: the command failed with status 3"),
        (block("sh", "true", "run false"), "2: the command failed"),
        (block("sh", "true", "fails"), "4: the block must fail"),
        (block("sh", "exit"), "3: the block ended the shell"),
        (block("sh", "echo a", "background") + block("text", "b"), "4: the background block didn't print ['b']"),
        (block("sh", "false", "background") + block("sh", "sleep 1000"), "4: the command failed"),
    ],
)
def test_a_wrong_example_fails_with_its_page_and_line(tmp_path: Path, text: str, report: str) -> None:
    done = run(tmp_path, text)
    assert done.returncode == 1
    assert f"page.md:{report}" in done.stderr


@pytest.mark.parametrize("text", [block("sh", "\nsleep 1000"), block("sh", "false", "retry")])
def test_a_block_that_never_succeeds_fails_after_the_timeout(tmp_path: Path, text: str) -> None:
    done = run(tmp_path, text, timeout=0.3)
    assert done.returncode == 1
    assert "page.md:" in done.stderr


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_detached_process_ends_with_its_page(tmp_path: Path, is_interrupted: bool) -> None:
    pid_file = tmp_path / "pid"
    detach = block("sh", f"(setsid sleep 1000 & echo $! > {pid_file})")
    ending = block("sh", "sleep 1000" if is_interrupted else "true")

    with subprocess.Popen(command_for(tmp_path, detach, ending)) as runner:
        until(lambda: pid_file.exists() and pid_file.read_text())
        if is_interrupted:
            runner.send_signal(signal.SIGTERM)
        assert runner.wait(TIMEOUT) == int(is_interrupted)

    with pytest.raises(ProcessLookupError):
        os.kill(int(pid_file.read_text()), 0)


def test_a_missing_program_skips_a_page_unless_tools_are_required(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = block("sh", "true", "needs sh no-such-program")
    monkeypatch.delenv("QUORATE_REQUIRE_TOOLS", raising=False)
    assert run(tmp_path, text).returncode == manual_runner.SKIPPED

    monkeypatch.setenv("QUORATE_REQUIRE_TOOLS", "1")
    done = run(tmp_path, text)
    assert done.returncode == 1
    assert done.stderr.endswith("needs no-such-program\n")


@pytest.mark.parametrize(
    ("text", "report"),
    [
        (HEADER + block("sh", "true", "retyr"), "2: unknown comment `test: retyr`"),
        (HEADER + block("sh", "true", "skip"), "2: unknown comment `test: skip`"),
        (HEADER + "<!-- test retry -->\n", "2: write the comment as"),
        (HEADER + "<!-- test: run true --> Prose.\n" + block("sh", "true", "retry"), "2: write the comment as"),
        (HEADER + "<!-- test: retry -->\nProse.\n" + block("sh", "true"), "2: `test: retry` must stand directly"),
        (HEADER + block("sh", "true", "retry", "background"), "4: these comments can't be combined"),
        (HEADER + block("js", "1", "retry"), "3: `test: retry` needs an `sh` or `python` block"),
        (HEADER + block("bash", "true"), "2: label this block"),
        (HEADER + HEADER, "2: the page already has"),
        (HEADER, "1: the page has nothing to run"),
        (block("sh", "true", "retry"), "1: nothing runs"),
    ],
)
def test_a_malformed_page_is_refused(text: str, report: str) -> None:
    with pytest.raises(PageError) as raised:
        parse(text)
    assert str(raised.value).startswith(report)


def test_only_a_text_block_directly_after_an_example_is_its_output() -> None:
    listed = "1. Run:\n\n   ```sh\n   echo a\n   ```\n\n   ```text\n   a\n   ```\n"
    page = parse(HEADER + listed + block("sh", "true") + "Prose.\n" + block("text", "b"))
    assert [(step.code, step.expected) for step in page.steps] == [("echo a\n", ["a"]), ("true\n", None)]


@pytest.mark.parametrize(
    ("expected", "actual", "is_match"),
    [
        (["id … ok"], ["id 17 ok"], True),
        (["id … ok"], ["id", "ok"], False),
        (["a.c"], ["abc"], False),
        (["a  …     c"], ["a    12345  c"], True),
        (["a  b"], ["a b"], False),
        (["  a"], ["    a"], False),
        (["a", "…", "d"], ["a", "b", "c", "d"], True),
        (["a", "…", "d"], ["a", "d"], True),
        (["a", "…", "d"], ["a", "d", "e"], False),
        (["a", "b"], ["b", "a"], False),
        (["a"], ["a", "b"], False),
        ([], ["a"], False),
    ],
)
def test_the_whole_output_must_match(expected: list[str], actual: list[str], is_match: bool) -> None:
    assert matches(expected, actual) == is_match


def test_each_line_of_a_background_block_counts_once() -> None:
    assert missing_lines(["job …", "job 1"], ["job 1", "job 2"]) == []
    assert missing_lines(["done", "done"], ["done"]) == ["done"]


def test_the_difference_leaves_out_lines_that_fit_a_wildcard() -> None:
    assert difference(["id …", "two"], ["id 17", "one"]).splitlines()[3:] == [" id …", "-two", "+one"]
