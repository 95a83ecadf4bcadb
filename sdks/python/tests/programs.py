"""Runs Python programs in processes of their own."""

import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from waiting import TIMEOUT


@contextmanager
def python(*arguments: str, pass_fds: tuple[int, ...] = ()) -> Iterator[subprocess.Popen[str]]:
    """Starts Python in a process group of its own, and kills that group at the end."""
    command, pipe = [sys.executable, "-u", *arguments], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, start_new_session=True, pass_fds=pass_fds) as it:
        try:
            yield it
        finally:
            with suppress(ProcessLookupError):
                os.killpg(it.pid, signal.SIGKILL)


def output_of(code: str) -> str:
    with python("-c", textwrap.dedent(code)) as program:
        output, _ = program.communicate(timeout=TIMEOUT)
        assert program.returncode == 0, output
        return output
