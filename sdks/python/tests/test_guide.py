"""Runs the programs of docs/clients/python.md and python-workers.md as the pages print them."""

import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from waiting import TIMEOUT, status

from quorate import Client
from quorate.testing import DevCluster

PAGES = ("python.md", "python-workers.md")
GUIDE = "".join((Path(__file__).parents[3] / "docs/clients" / it).read_text() for it in PAGES)
EXAMPLES = re.findall(r"```python\n(.*?)```\n(?:```text\n(.*?)```)?", GUIDE, re.DOTALL)
PROGRAMS = [(code, output) for code, output in EXAMPLES if output and "# until Ctrl-C" not in code]


def test_every_example_is_run() -> None:
    assert len(EXAMPLES) == len(PROGRAMS) + 3 >= 7


@pytest.mark.parametrize(("code", "output"), PROGRAMS, ids=range(len(PROGRAMS)))
def test_a_program_prints_its_output(
    client: Client, quorate_cluster: DevCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, output: str
) -> None:
    monkeypatch.chdir(tmp_path)
    if "shop.json" in code:
        quorate_cluster.cli("keyring", "create", "shop.json", "--signer", "shop")
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (done.returncode, done.stdout) == (0, output), done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM])
def test_the_work_queue_has_ten_lines_and_stops_gracefully(client: Client, stop: signal.Signals) -> None:
    [(code, output)] = [example for example in EXAMPLES if "# until Ctrl-C" in example[0]]
    [setup] = [code for code, _ in EXAMPLES if 'subscriptions.create("senders"' in code]
    # Both programs import the package and make a client.
    assert len({line for line in (setup + code).splitlines() if line}) <= 10
    subprocess.run([sys.executable, "-c", setup], timeout=TIMEOUT, check=True)
    # A background job of a shell inherits an ignored SIGINT.
    code = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n" + code
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout and worker.stdout.readline() == output
            worker.send_signal(stop)
            assert worker.wait(TIMEOUT) == 0
        finally:
            worker.kill()
    assert status(client, "senders", "acknowledged_total") == 1


def test_the_fixture_works_in_another_project(tmp_path: Path) -> None:
    [code] = [code for code, _ in EXAMPLES if "quorate_client" in code]
    (tmp_path / "test_orders.py").write_text(code)
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, timeout=TIMEOUT, check=True)


def test_pip_installs_the_package_from_a_git_url(client: Client, tmp_path: Path) -> None:
    clone, installed = tmp_path / "clone", tmp_path / "installed"
    shutil.copytree(Path(__file__).parents[1], clone / "sdks/python")
    git = ["git", "-C", str(clone), "-c", "user.name=test", "-c", "user.email=test@example.com"]
    for arguments in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--no-gpg-sign", "--message", "sdk"]):
        subprocess.run([*git, *arguments], check=True)
    # The dependencies and the build backend are those of this environment.
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-build-isolation", "--no-compile"]
    subprocess.run([*pip, "--target", installed, f"git+{clone.as_uri()}#subdirectory=sdks/python"], check=True)
    code, output = PROGRAMS[0]
    printed = subprocess.check_output(
        [sys.executable, "-c", code + "print(quorate.__file__)"], cwd=installed, text=True
    )
    assert printed == f"{output}{installed / 'quorate/__init__.py'}\n"
