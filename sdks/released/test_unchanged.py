"""Plants one change in a small tree of tests, and checks which of them then count as changed."""

from pathlib import Path

import pytest

import runs
import unchanged
from languages import Python
from releases import RELEASES

FILES = {
    "docs/guide.md": "the guide",
    "docs/other.md": "another page",
    "sdks/vectors.json": "the vectors",
    "sdks/python/tests/waiting.py": "SECONDS = 10\ndef until(): return SECONDS",
    "sdks/python/tests/conftest.py": """
@fixture
def jobs(): return "a fixture"
@fixture(autouse=True)
def check(): return "automatic"
@fixture
def quorate_cluster(): return "for the plugin"
""",
    "sdks/python/tests/test_m.py": """
from waiting import until as wait
PAGE = read("docs/guide.md")
def test_a(jobs): assert PAGE
@parametrize("n", [1, 2])
def test_b(n): assert wait("vectors.json")
# the end
""",
    "sdks/go/testdata/input": "test data",
    "sdks/go/main_test.go": """package quorate_test
import "math/rand"
var (
    other, seconds = 0, 10
)
type clock struct{}
func (c *clock) String() string { return "for an interface" }
func (f *fixture) until() { wait(seconds, rand.Int()) }
func TestMain(m *testing.M) { start("automatic") }
""",
    "sdks/go/m_test.go": """package quorate_test
func TestA(t *testing.T) { read("../../docs/guide.md", clock{}) }
func TestB(t *testing.T) { f.until("../vectors.json") }
// the end
""",
}
PYTHON_A = "test_m.py::test_a"
PYTHON_B = "test_m.py::test_b"
ALL = {PYTHON_A, PYTHON_B, "TestA", "TestB"}


def write_tree(root: Path, old: str = "", new: str = "") -> Path:
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text.replace(old, new))
    return root


@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        ("another page", "new", set()),
        ("# the end", "import os\ndef test_c(): assert os.name", set()),
        ("// the end", "func TestC(t *testing.T) { f.until() }", set()),
        ("// the end", "func (f *fixture) read() {}", set()),
        ("the guide", "new", {PYTHON_A, "TestA"}),
        ("the vectors", "new", {PYTHON_B, "TestB"}),
        ("10", "20", {PYTHON_B, "TestB"}),
        ("automatic", "new", ALL),
        ("test_a", "test_renamed", {PYTHON_A}),
        ("[1, 2]", "[1]", {PYTHON_B}),
        ("a fixture", "new", {PYTHON_A}),
        ("for the plugin", "new", {PYTHON_A, PYTHON_B}),
        ("# the end", "pytestmark = skip", {PYTHON_A, PYTHON_B}),
        ("TestA", "TestRenamed", {"TestA"}),
        ("for an interface", "new", {"TestA"}),
        ("math/rand", "crypto/rand", {"TestB"}),
        ("test data", "new", {"TestA", "TestB"}),
        ("package ", "//go:build never\npackage ", {"TestA", "TestB"}),
    ],
)
def test_a_change_affects_the_tests_that_may_use_it(tmp_path: Path, old: str, new: str, changed: set[str]) -> None:
    assert any(old in text for text in FILES.values())
    release = write_tree(tmp_path / "release")
    today = write_tree(tmp_path / "today", old, new)
    assert unchanged.tests("python", release, today) | unchanged.tests("go", release, today) == ALL - changed


@pytest.mark.parametrize(
    ("sdk", "text", "pending"),
    [
        ("own", "0.2.0", [PYTHON_A, f"{PYTHON_B}[1]"]),
        ("current", "0.2.0", [PYTHON_A]),
        ("current", "test_b", [f"{PYTHON_B}[1]"]),
    ],
)
def test_an_unchanged_test_runs_only_with_its_own_sdk_or_by_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sdk: str, text: str, pending: list[str]
) -> None:
    monkeypatch.setattr(runs, "ROOT", write_tree(tmp_path / "today", "the guide", "new"))
    monkeypatch.setattr(Python, "prepare", lambda _: [PYTHON_A, f"{PYTHON_B}[1]"])
    run = runs.Run(RELEASES[0], sdk, Python(write_tree(tmp_path / f"python-0.2.0-{sdk}")), [])
    run.prepare(text)
    assert run.pending == pending
