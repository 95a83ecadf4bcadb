"""Uses the wheels in QUORATE_WHEELS from a new virtual environment that isn't activated."""

import json
import os
import re
import subprocess
import venv
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
WORKER = """
import quorate

with quorate.Client() as client:
    client.publish("books", {"title": "Emma"})
    client.subscriber("printers").run(lambda book: print(book.text, flush=True))
"""


def examples(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


@pytest.fixture(scope="session")
def scripts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The `bin` directory of an environment with the two wheels, their dependencies and pytest."""
    directory, wheels = tmp_path_factory.mktemp("venv"), Path(os.environ["QUORATE_WHEELS"]).glob("*.whl")
    venv.create(directory, symlinks=True, with_pip=True)
    pins = ROOT / "sdks/python/tools/requirements.txt"
    subprocess.check_call([directory / "bin/pip", "install", "--no-compile", "--constraint", pins, *wheels, "pytest"])
    return directory / "bin"


@pytest.fixture
def env(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    monkeypatch.chdir(tmp_path)
    return {"HOME": str(tmp_path), "PATH": os.defpath}


def test_a_worker_runs_against_quorate_dev(scripts: Path, env: dict[str, str]) -> None:
    def quorate(command: str) -> bytes:
        return subprocess.check_output([scripts / "quorate", *command.split()], env=env)

    # With its own data directory, the cluster leaves the default port to others.
    servers = json.loads(quorate("dev --detach --data data --output json"))["servers"]
    try:
        quorate("topic create books")
        quorate("subscription create printers --topic books")
        connected = env | {"QUORATE_SERVER": servers[0]}
        with subprocess.Popen([scripts / "python", "-c", WORKER], env=connected, stdout=subprocess.PIPE) as worker:
            try:
                assert worker.stdout and worker.stdout.readline() == b'{"title":"Emma"}\n'
            finally:
                worker.kill()
    finally:
        quorate("dev stop")


def test_the_pytest_fixture_finds_the_program(scripts: Path, env: dict[str, str]) -> None:
    [code] = [code for code in examples("docs/clients/python.md") if "quorate_client" in code]
    Path("test_orders.py").write_text(code)
    subprocess.check_call([scripts / "pytest", "-q"], env=env)


def test_the_sdk_has_the_notices_of_its_core() -> None:
    [wheel] = Path(os.environ["QUORATE_WHEELS"]).glob("quorate-*.whl")
    [notices] = zipfile.Path(wheel).glob("*.dist-info/licenses/LICENSE-THIRD-PARTY.txt")
    text = notices.read_text()
    assert "\npyo3 " in text and "rocksdb" not in text


def test_pip_builds_the_sdk_from_a_git_url_without_a_cxx_compiler(scripts: Path, tmp_path: Path) -> None:
    repository, installed = tmp_path / "repository", tmp_path / "installed"
    # A new repository has the uncommitted changes too, and is never shallow, which pip couldn't clone.
    git = ["git", f"--git-dir={repository}", "-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.check_call([*git, "init", "--quiet", "--bare"])
    for arguments in (["add", "."], ["commit", "--quiet", "--no-gpg-sign", "--message", "sources"]):
        subprocess.check_call([*git, "--work-tree=.", *arguments], cwd=ROOT)

    build = {"CXX": "false", "CARGO_TARGET_DIR": str(tmp_path / "target"), "MATURIN_PEP517_ARGS": "--profile client"}
    url = f"git+{repository.as_uri()}#subdirectory=sdks/python"
    subprocess.check_call([scripts / "pip", "install", "--no-deps", "--target", installed, url], env=os.environ | build)

    program = "import quorate; quorate.Client().close(); print(quorate.__file__)"
    printed = subprocess.check_output([scripts / "python", "-c", program], cwd=installed, text=True)
    assert printed == f"{installed / 'quorate/__init__.py'}\n"
