"""Runs the tutorial's commands as the page prints them."""

import os
import re

from containers import ROOT, run

PAGE = (ROOT / "docs/getting-started/tutorial.md").read_text()


def blocks(language):
    return "".join(re.findall(f"```{language}\n(.*?)```", PAGE, re.DOTALL))


def follow_tutorial(runner, preparation=""):
    """`runner` runs a command for a new user. Requires the printed lines without numbers or `…`, in order."""
    script = f"{preparation}\nexec 2>&1\ntrap 'quorate dev stop || true' EXIT\n{blocks('sh')}"
    output = rest = runner("timeout", "300", "bash", "-ec", script)
    shown = re.sub(r"(?m)^\d+@\d+", "", blocks("text")).splitlines()
    expected = [it for it in shown if not re.search(r"[\d…]", it)]
    assert expected
    for line in expected:
        assert line in rest, output
        rest = rest.partition(line)[2]


def new_user(home, programs):
    """A runner with an empty home directory, and with the directory `programs` first in PATH."""
    home.mkdir()
    path = f"{programs}:{os.defpath}:/usr/sbin"
    return lambda *command: run("env", "-i", f"--chdir={home}", f"HOME={home}", f"PATH={path}", *command)
