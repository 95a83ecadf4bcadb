"""Uses the wheels in QUORATE_WHEELS from a new virtual environment that isn't activated."""

import json
import os
import re
import subprocess
import venv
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
