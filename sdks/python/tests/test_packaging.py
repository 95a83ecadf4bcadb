"""Checks the installed wheel."""

from importlib.metadata import distribution
from pathlib import Path

import quorate


def test_the_wheel_has_the_repositorys_licence() -> None:
    assert distribution("quorate").read_text("licenses/LICENSE") == (Path(__file__).parents[3] / "LICENSE").read_text()


def test_the_version_is_that_of_the_wheel() -> None:
    assert quorate.__version__ == distribution("quorate").version
