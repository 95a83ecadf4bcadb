"""Checks the installed wheel."""

from importlib.metadata import distribution
from pathlib import Path


def test_the_wheel_has_the_repositorys_licence() -> None:
    assert distribution("quorate").read_text("licenses/LICENSE") == (Path(__file__).parents[3] / "LICENSE").read_text()
