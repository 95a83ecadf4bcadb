"""The files that cluster-configs/release.sh has put into QUORATE_RELEASE."""

import os
import platform
import re
import subprocess
import sys
from importlib.metadata import distributions

import pytest
from containers import CONFIGS, ROOT, require, run

VERSION = re.search(r'^version = "(.+)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
ARCHIVE = f"quorate-{VERSION}-linux-{platform.machine()}"
WHEELS = [f"quorate-{VERSION}-py3-none-any.whl", f"quorate_server-{VERSION}-py3-none-linux_{platform.machine()}.whl"]
CHART = f"quorate-{VERSION}.tgz"


@pytest.fixture(autouse=True)
def in_release(monkeypatch):
    monkeypatch.chdir(os.environ["QUORATE_RELEASE"])


@pytest.fixture
def package():
    return f"quorate_{VERSION}_{run('dpkg', '--print-architecture').strip()}.deb"


def check_program(program):
    # `run` would skip the test.
    assert os.access(program, os.X_OK)
    assert run(program, "--version").split()[:2] == ["quorate", VERSION]
    # A client-only build lacks this command.
    run(program, "server", "check", "--help")


def test_every_file_has_its_checksum(package):
    checked = run("sha256sum", "--check", "--strict", "SHA256SUMS").splitlines()
    assert {line.split(":")[0] for line in checked} == {f"{ARCHIVE}.tar.gz", package, *WHEELS, CHART}


def test_the_archive_has_the_program_and_the_licence(tmp_path):
    names = run("tar", "-xvf", f"{ARCHIVE}.tar.gz", "-C", tmp_path).split()
    assert names == [f"{ARCHIVE}/{name}" for name in ["", "LICENSE", "quorate"]]
    assert (tmp_path / ARCHIVE / "LICENSE").read_text() == (ROOT / "LICENSE").read_text()
    check_program(tmp_path / ARCHIVE / "quorate")


def test_the_debian_package_has_the_version_and_the_program(package, tmp_path):
    assert run("dpkg-deb", "--field", package, "Version").strip() == VERSION
    run("dpkg-deb", "--extract", package, tmp_path)
    check_program(tmp_path / "usr/bin/quorate")


def test_the_wheels_have_the_version_and_the_program(tmp_path):
    run(sys.executable, "-m", "pip", "install", "--no-index", "--no-deps", "--target", tmp_path, *WHEELS)
    installed = {it.name: it.version for it in distributions(path=[str(tmp_path)])}
    assert installed == {"quorate": VERSION, "quorate-server": VERSION}
    check_program(tmp_path / "bin/quorate")


def test_the_chart_has_the_version_and_renders_like_its_source():
    assert f"version: {VERSION}" in run("helm", "show", "chart", CHART).splitlines()
    template = ["helm", "template", "--kube-version=1.31.0", "--set=image=quorate", "bus"]
    assert run(*template, CHART) == run(*template, CONFIGS / "helm/quorate")


@pytest.mark.parametrize(("version", "error"), [(VERSION, 'reports "quorate 0.0.1"'), ("0.0.1", "Cargo.toml")])
def test_versions_that_differ_are_refused(tmp_path, version, error):
    require("helm")
    program = tmp_path / "quorate"
    program.write_text("#!/bin/sh\necho quorate 0.0.1\n")
    program.chmod(0o755)
    command = [CONFIGS / "release.sh", program, version, tmp_path / "release"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1 and error in done.stderr
    assert not (tmp_path / "release").exists()
