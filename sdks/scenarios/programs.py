"""Starts the SDKs' programs, and collects their output."""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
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
    """A running program. `lines` grows with its output."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        self.lines: list[str] = []
        self._collector = threading.Thread(target=self._collect, daemon=True)
        self._collector.start()

    def send(self, line: str) -> None:
        assert self.process.stdin
        self.process.stdin.write(f"{line}\n".encode())
        self.process.stdin.flush()

    def until(self, condition: Callable[[], object]) -> None:
        """Waits for a condition, and fails if the program ends first."""
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            is_running = self._collector.is_alive() and time.monotonic() < deadline
            assert is_running or condition(), f"{self.process} printed {len(self.lines)} lines: {self.lines[-10:]}"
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
        return self.lines

    def _collect(self) -> None:
        for line in self.process.stdout or ():
            self.lines.append(line.decode().rstrip("\n"))


class Programs(ExitStack):
    """Starts programs, and kills the remaining ones at its end."""

    def start(self, language: str, *arguments: object) -> Program:
        program = Program(self.spawn(language, *arguments))
        self.callback(program.kill)
        return program

    def spawn(self, language: str, *arguments: object) -> subprocess.Popen[bytes]:
        """Like `start`, but leaves the output to the caller."""
        command = [*COMMANDS[language], *map(str, arguments)]
        process = self.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self.callback(process.kill)
        return process
