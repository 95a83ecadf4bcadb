"""The files that cluster-configs/release.sh has put into QUORATE_RELEASE."""

import json
import os
import platform
import re
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest
from containers import CONFIGS, ROOT, require, run
from tutorial import follow_tutorial, new_user

VERSION = re.search(r'^version = "(.+)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
ARCHIVE = f"quorate-{VERSION}-linux-{platform.machine()}"
CHART = f"quorate-{VERSION}.tgz"


@pytest.fixture(autouse=True)
def in_release(monkeypatch):
    monkeypatch.chdir(os.environ["QUORATE_RELEASE"])


def package_name():
    return f"quorate_{VERSION}_{run('dpkg', '--print-architecture').strip()}.deb"


def check_program(program):
    # `run` would skip the test.
    assert os.access(program, os.X_OK)
    assert run(program, "--version").split()[:2] == ["quorate", VERSION]
    # A client-only build lacks this command.
    run(program, "server", "check", "--help")


def test_every_file_has_its_checksum(wheels):
    checked = run("sha256sum", "--check", "--strict", "SHA256SUMS").splitlines()
    expected = {f"{ARCHIVE}.tar.gz", package_name(), *(it.name for it in wheels.files), CHART}
    assert {line.split(":")[0] for line in checked} == expected


def test_the_archive_has_the_program_and_the_licence(archive):
    names = run("tar", "-tf", f"{ARCHIVE}.tar.gz").split()
    assert names == [f"{ARCHIVE}/{name}" for name in ["", "LICENSE", archive.notices.name, "quorate"]]
    assert archive.program.with_name("LICENSE").read_text() == (ROOT / "LICENSE").read_text()
    check_program(archive.program)


def test_the_debian_package_has_the_version_and_the_program(package):
    assert run("dpkg-deb", "--field", package_name(), "Version").strip() == VERSION
    check_program(package.program)


def test_the_wheels_have_the_version_and_the_program(wheels):
    installed = {it.name: it.version for it in distributions(path=[str(wheels.root)])}
    assert installed == {"quorate": VERSION, "quorate-server": VERSION}
    check_program(wheels.program)


def test_the_wheels_can_be_published(wheels):
    assert run(sys.executable, "-m", "twine", "check", "--strict", *wheels.files).count("PASSED") == 2
    client, server = wheels.files
    assert "abi3t" in client.name and client.name.endswith(f"manylinux_2_28_{platform.machine()}.whl")
    confirmed = json.loads(run(sys.executable, "-m", "auditwheel", "show", "--json", server))["overall_tag"]
    tag = rf"manylinux_2_(\d+)_{platform.machine()}"
    assert int(re.search(tag, server.name)[1]) >= int(re.fullmatch(tag, confirmed)[1])


@pytest.mark.parametrize("file", ["archive", "wheels"])
def test_the_program_runs_the_tutorial(request, file, tmp_path):
    follow_tutorial(new_user(tmp_path / "home", request.getfixturevalue(file).program.parent))


def test_the_chart_has_the_version_and_renders_like_its_source():
    assert f"version: {VERSION}" in run("helm", "show", "chart", CHART).splitlines()
    template = ["helm", "template", "--kube-version=1.31.0", "--set=image=quorate,secret=keys", "bus"]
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


@pytest.mark.parametrize("script", ["release", "wheels"])
def test_a_program_with_the_prebuilt_rocksdb_is_refused(tmp_path: Path, script: str) -> None:
    # The scripts recognise the prebuilt library by the name of this class of Snappy.
    program = tmp_path / "quorate"
    program.write_text(f"#!/bin/sh\n# N6snappy15ByteArraySourceE\necho quorate {VERSION}\n")
    program.chmod(0o755)
    output = tmp_path / "output"
    commands = {
        "release": [CONFIGS / "release.sh", program, VERSION, output],
        "wheels": [ROOT / "sdks/python-server/build.sh", output],
    }
    env = os.environ | {"QUORATE_BIN": str(program)}

    done = subprocess.run(commands[script], env=env, capture_output=True, text=True, check=False)

    assert done.returncode == 1 and "contains the prebuilt RocksDB" in done.stderr
    assert not output.exists()
