"""Checks the installed wheel."""

import subprocess
import sys
from importlib.metadata import distribution
from pathlib import Path

from waiting import TIMEOUT, texts

import quorate


def test_the_wheel_has_the_repositorys_licence() -> None:
    assert distribution("quorate").read_text("licenses/LICENSE") == (Path(__file__).parents[3] / "LICENSE").read_text()


def test_the_version_is_that_of_the_wheel() -> None:
    assert quorate.__version__ == distribution("quorate").version


def test_the_sdk_works_if_all_imports_are_lazy(client: quorate.Client, jobs: None) -> None:
    program = "import quorate\nwith quorate.Client() as client: client.publish(client.topics.get('jobs').name, 'lazy')"
    subprocess.run([sys.executable, "-X", "lazy_imports=all", "-c", program], check=True, timeout=TIMEOUT)
    assert texts(client, "jobs") == ["lazy"]
