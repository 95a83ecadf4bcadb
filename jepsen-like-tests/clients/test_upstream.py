"""Runs the system tests that Google publishes in its Python and Go packages. They are downloaded for each run."""

import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
from importlib.metadata import version
from pathlib import Path

import pytest
from conftest import DEAD_PROXY

pytestmark = [pytest.mark.all_clients, pytest.mark.timeout(1800)]

# Stands in for the project that the tests would get from Google's credentials.
CONFTEST = "import google.auth\ngoogle.auth.default = lambda *_, **__: (None, 'upstream')\n"


def test_python(cluster, tmp_path):
    package = "google-cloud-pubsub"
    download = ["download", "--quiet", "--no-deps", "--no-binary", package, f"{package}=={version(package)}"]
    subprocess.run([sys.executable, "-m", "pip", *download], cwd=tmp_path, check=True)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        tests = next(name for name in archive.getnames() if name.endswith("/tests/system.py"))
        (tmp_path / "system.py").write_bytes(archive.extractfile(tests).read())
    (tmp_path / "conftest.py").write_text(CONFTEST)
    # Only the tests for gRPC run. Those of IAM set roles that Quorate refuses.
    chosen = "not rest and not iam_policy"
    env = {**os.environ, "https_proxy": DEAD_PROXY, "no_proxy": "127.0.0.1"}
    subprocess.run([sys.executable, "-m", "pytest", "-v", "system.py", "-k", chosen], cwd=tmp_path, env=env, check=True)


def test_go(cluster, tmp_path):
    # The tests skip themselves without a key file. With PUBSUB_EMULATOR_HOST its content is never used.
    (tmp_path / "key.json").write_text(json.dumps({"type": "service_account", "token_uri": "http://127.0.0.1:1"}))
    env = {**os.environ, "GCLOUD_TESTS_GOLANG_PROJECT_ID": "upstream", "GCLOUD_TESTS_GOLANG_KEY": str(tmp_path / "key.json")}
    module, folder = "cloud.google.com/go/pubsub/v2", shutil.copytree(Path(__file__).parent / "go", tmp_path / "go")
    source = json.loads(subprocess.check_output(["go", "mod", "download", "-json", module], cwd=folder))["Dir"]
    tests = shutil.copytree(source, tmp_path / "pubsub", copy_function=shutil.copyfile) / "integration_test.go"
    # The ordering tests name a regional endpoint, which overrides PUBSUB_EMULATOR_HOST.
    tests.write_text(re.sub(r"[\w-]+\.googleapis\.com:443", cluster.servers[0], tests.read_text()))
    subprocess.run(["go", "mod", "edit", f"-replace={module}=../pubsub"], cwd=folder, check=True)
    chosen = ["-run=TestIntegration", "-skip=PublicTopic|DetectProjectID"]
    command = ["go", "test", "-v", "-count=1", f"-exec=env HTTPS_PROXY={DEAD_PROXY} NO_PROXY=127.0.0.1", *chosen, module]
    done = subprocess.run(command, cwd=folder, env=env, stdout=subprocess.PIPE, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0 and "--- PASS" in done.stdout and "--- SKIP" not in done.stdout
