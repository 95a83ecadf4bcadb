"""Runs the steps of one page in one shell, as a reader does in a terminal."""

import shlex
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from manual_pages import PageError, Step, difference, lines_of, matches, missing_lines

POLL_SECONDS = 0.02
# The pause between two attempts of a block grows, because each attempt takes processor time from the nodes.
FIRST_PAUSE_SECONDS = 0.2
LONGEST_PAUSE_SECONDS = 2.0
SHOWN_LINES = 40
# A shell reports a command that a signal has ended as this number plus the signal's.
SIGNALLED = 128
# The status of a command whose reader has left, as in `quorate read numbers | head -1`. That is no failure.
BROKEN_PIPE = 141

# The trap leaves a block at its first failing command. `set -e` would end the shell, and lose its variables.
_PRELUDE = f"""
set -o pipefail -o errtrace
shopt -s expand_aliases
trap '_status=$? _line=$LINENO; if [[ $_status != {BROKEN_PIPE} && -n ${{BASH_SOURCE[0]-}} ]]; then
    echo $_line > "$_files.line"; return $_status; fi' ERR
"""


@dataclass
class Attempt:
    """One execution of a step. The shell reports on it in files, because a pipe would stay open while a node runs."""

    step: Step
    files: Path

    def read(self, suffix: str) -> str:
        path = self.files.with_suffix(suffix)
        return path.read_text(errors="replace") if path.exists() else ""

    def output(self) -> list[str]:
        return lines_of(self.read(".output"))

    def status(self) -> int | None:
        """Returns the exit status, or `None` while the step runs."""
        text = self.read(".status")
        if not text.endswith("\n"):
            return None
        return 0 if int(text) == BROKEN_PIPE else int(text)

    def error(self, message: str, line: int | None = None) -> PageError:
        output = "\n".join(self.output()[-SHOWN_LINES:])
        ending = f"Its output ends with:\n{output}" if output else "It printed nothing."
        return PageError(line or self.step.line, f"{message}. {ending}")

    def failure(self) -> PageError:
        line = self.read(".line").strip() if self.step.language == "sh" else ""
        return self.error(f"the command failed with status {self.status()}", int(line) if line else None)

    def problem(self) -> PageError | None:
        """Compares a finished attempt with what the page says."""
        must_fail = "fails" in self.step.flags
        if must_fail and not self.status():
            return self.error("the block must fail, but it succeeded")
        if self.status() and not must_fail:
            return self.failure()

        expected = self.step.expected
        if expected is not None and not matches(expected, self.output()):
            return PageError(self.step.line, f"the output differs:\n{difference(expected, self.output())}")
        return None


class Shell:
    """The caller must end the processes that the shell leaves behind."""

    def __init__(self, directory: Path, scratch: Path, env: dict[str, str], timeout: float) -> None:
        self._scratch = scratch
        self._timeout = timeout
        self._attempts = 0
        self._background: list[Attempt] = []
        self._bash = subprocess.Popen(
            ["bash"], cwd=directory, env=env, stdin=subprocess.PIPE, text=True, start_new_session=True
        )
        self._send(_PRELUDE)

    def run(self, step: Step) -> None:
        """Raises a `PageError` unless the step does what the page says."""
        if "background" in step.flags:
            self._run_in_background(step)
        else:
            self._run_in_foreground(step)
        self._check_background()

    def _run_in_foreground(self, step: Step) -> None:
        deadline = time.monotonic() + self._timeout
        pause = FIRST_PAUSE_SECONDS
        while problem := self._finish(self._start(step)).problem():
            if "retry" not in step.flags or time.monotonic() > deadline:
                raise problem
            time.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE_SECONDS)

    def _run_in_background(self, step: Step) -> None:
        deadline = time.monotonic() + self._timeout
        attempt = self._start(step)
        self._background.append(attempt)
        while True:
            # The status is read first, so that the output of a block that has ended is complete.
            has_ended = attempt.status() is not None
            missing = missing_lines(step.expected or [], attempt.output())
            if not missing:
                return
            if has_ended or time.monotonic() > deadline:
                raise attempt.error(f"the background block didn't print {missing}")
            time.sleep(POLL_SECONDS)

    def _check_background(self) -> None:
        """A page may stop a background block with a signal, but the block must not fail by itself."""
        for attempt in self._background:
            if 0 < (attempt.status() or 0) < SIGNALLED:
                raise attempt.failure()

    def _start(self, step: Step) -> Attempt:
        self._attempts += 1
        attempt = Attempt(step, self._scratch / f"step-{self._attempts}")
        command = _command_for(attempt)
        reported = f'{command} < /dev/null >> "$_files.output" 2>&1; echo $? > "$_files.status"'
        if "background" in step.flags:
            # With job control, the block gets a process group of its own, and doesn't ignore SIGINT.
            reported = f"set -m; (set +m; {reported}) & set +m; BACKGROUND=$!; disown"

        self._send(f"_files={shlex.quote(str(attempt.files))}; {reported}\n")
        return attempt

    def _finish(self, attempt: Attempt) -> Attempt:
        deadline = time.monotonic() + self._timeout
        while attempt.status() is None:
            self._check_background()
            if self._bash.poll() is not None:
                raise attempt.error("the block ended the shell, which would close the reader's terminal")
            if time.monotonic() > deadline:
                raise attempt.error(f"the block still runs after {self._timeout:g} s")
            time.sleep(POLL_SECONDS)

        return attempt

    def _send(self, commands: str) -> None:
        assert self._bash.stdin
        self._bash.stdin.write(commands)
        self._bash.stdin.flush()


def _command_for(attempt: Attempt) -> str:
    """Saves a step's code, and returns the shell command that carries the step out."""
    step = attempt.step
    if step.file:
        attempt.files.with_suffix(".data").write_text(step.code)
        return f'install -D -m 644 "$_files.data" {shlex.quote(step.file)}'

    # The empty lines make an error name the line of the page.
    code = "\n" * (step.line - 1) + step.code
    if step.language == "sh":
        attempt.files.with_suffix(".sh").write_text(code)
        return 'source "$_files.sh"'

    # A reader saves the program in the current directory, so it can import the files there.
    attempt.files.with_suffix(".py").write_text(code)
    return f'PYTHONPATH="$PWD${{PYTHONPATH:+:$PYTHONPATH}}" {shlex.quote(sys.executable)} "$_files.py"'
