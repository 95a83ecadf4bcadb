"""The promises of docs/clients/python.md that the page's own run doesn't show."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from waiting import TIMEOUT, status

from quorate import Client

GUIDE = (Path(__file__).parents[3] / "docs/clients/python.md").read_text()
EXAMPLES = re.findall(r"```python\n(.*?)```\n(?:```text\n(.*?)```)?", GUIDE, re.DOTALL)


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM])
def test_the_work_queue_has_ten_lines_and_stops_gracefully(client: Client, stop: signal.Signals) -> None:
    [(code, output)] = [example for example in EXAMPLES if "# until Ctrl-C" in example[0]]
    [setup] = [code for code, _ in EXAMPLES if 'subscriptions.create("labels"' in code]
    # Both programs import the package and make a client.
    assert len({line for line in (setup + code).splitlines() if line}) <= 10
    subprocess.run([sys.executable, "-c", setup], timeout=TIMEOUT, check=True)
    client.publish("parcels", {"city": "Oslo"})
    # A background job of a shell inherits an ignored SIGINT.
    code = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n" + code
    with subprocess.Popen([sys.executable, "-u", "-c", code], stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout and worker.stdout.readline() in output.splitlines(keepends=True)
            worker.send_signal(stop)
            assert worker.wait(TIMEOUT) == 0
        finally:
            worker.kill()
    assert status(client, "labels", "acknowledged_total") == 1


def test_the_fixture_works_in_another_project(tmp_path: Path) -> None:
    [code] = [code for code, _ in EXAMPLES if "quorate_client" in code]
    (tmp_path / "test_orders.py").write_text(code)
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, timeout=TIMEOUT, check=True)
