"""The table of the worker contract names each of its cases once."""

import re
from pathlib import Path

HERE = Path(__file__).parent


def test_each_promise_has_a_case_and_each_case_a_promise() -> None:
    page = (HERE.parents[1] / "docs/internals/promises.md").read_text()
    section = page.split("\n## The worker contract\n")[1].split("\n## ")[0]
    named = re.findall(r"^\| .+ \| `(\w+)` \|$", section, re.MULTILINE)
    sources = "".join(file.read_text() for file in HERE.glob("test_contract_*.py"))
    assert sorted(named) == sorted(re.findall(r"^def (test_\w+)", sources, re.MULTILINE))
