"""Starts the SDKs' programs, and collects their output."""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path

TIMEOUT = 120

COMMANDS = {
    "rust": [str(Path(os.environ["QUORATE_BIN"]).with_name("harness")), "scenario"],
    "python": [sys.executable, str(Path(__file__).with_name("program.py"))],
}
if go_program := os.environ.get("GO_PROGRAM"):
    COMMANDS["go"] = [go_program]
LANGUAGES = list(COMMANDS)


class Program:
    """A running program. `lines` grows with its output, and `log` with its standard error."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        self.lines: list[str] = []
        self._collector = threading.Thread(target=self._collect, daemon=True)
        self._collector.start()
        self.log: list[str] = []
        self._log_collector = threading.Thread(target=self._collect_log, daemon=True)
        self._log_collector.start()

    def send(self, line: str) -> None:
        assert self.process.stdin
        self.process.stdin.write(f"{line}\n".encode())
        self.process.stdin.flush()

    def ask(self, line: str) -> str:
        """Sends a line, and returns the next line of the output."""
        count = len(self.lines)
        self.send(line)
        return self.wait_for_lines(count + 1)[count]

    def until(self, condition: Callable[[], object]) -> None:
        """Waits for a condition, and fails if the program ends first."""
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            is_running = not self._has_ended() and time.monotonic() < deadline
            assert is_running or condition(), f"{self.process} printed {self.lines[-10:]}, and logged {self.log[-10:]}"
            time.sleep(0.02)

    def wait_for_lines(self, count: int) -> list[str]:
        self.until(lambda: len(self.lines) >= count)
        return self.lines

    def finish(self) -> list[str]:
        """Ends the input, and waits for a successful exit."""
        assert self.process.stdin
        self.process.stdin.close()
        assert self.process.wait(TIMEOUT) == 0
        self._collector.join()
        return self.lines

    def stop(self) -> list[str]:
        self.process.terminate()
        return self.finish()

    def kill(self) -> list[str]:
        self.process.kill()
        self._collector.join()
        self._log_collector.join()
        return self.lines

    def _has_ended(self) -> bool:
        """Whether the exit status, the output and the log are all complete. They can complete in any order."""
        return self.process.poll() is not None and not (self._collector.is_alive() or self._log_collector.is_alive())

    def _collect(self) -> None:
        for line in self.process.stdout or ():
            self.lines.append(line.decode().rstrip("\n"))

    def _collect_log(self) -> None:
        for line in self.process.stderr or ():
            self.log.append(line.decode(errors="replace"))
            sys.stderr.write(self.log[-1])


class Programs(ExitStack):
    """Starts programs, and kills the remaining ones at its end."""

    def start(self, language: str, *arguments: object, env: Mapping[str, str] | None = None) -> Program:
        program = Program(self.spawn(language, *arguments, env=env, stderr=subprocess.PIPE))
        self.callback(program.kill)
        return program

    def spawn(
        self, language: str, *arguments: object, env: Mapping[str, str] | None = None, stderr: int | None = None
    ) -> subprocess.Popen[bytes]:
        """Like `start`, but leaves the output to the caller."""
        command = [*COMMANDS[language], *map(str, arguments)]
        env = {**os.environ, **(env or {})}
        process = self.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, env=env)
        )
        self.callback(process.kill)
        return process
