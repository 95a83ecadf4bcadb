"""The helper that runs the SDKs' programs."""

import subprocess

import pytest
from programs import Program


def shell(script: str) -> subprocess.Popen[bytes]:
    pipe = subprocess.PIPE
    return subprocess.Popen(["sh", "-c", script], stdin=pipe, stdout=pipe, stderr=pipe)


def test_a_wait_sees_an_exit_that_follows_the_end_of_the_output() -> None:
    with shell("exec >&- 2>&-; sleep 0.2; exit 3") as process:
        Program(process).until(lambda: process.poll() is not None)
        assert process.returncode == 3


def test_a_wait_fails_with_the_log_of_a_program_that_has_ended() -> None:
    with (
        shell("exec >&-; sleep 0.2; echo refused >&2") as process,
        pytest.raises(AssertionError, match="logged.*refused"),
    ):
        Program(process).wait_for_lines(1)
