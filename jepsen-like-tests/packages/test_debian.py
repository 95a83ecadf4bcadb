import os
import re
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
from containers import CONFIGS, Network, eventually, run
from tutorial import follow_tutorial

UNIT = CONFIGS / "debian/quorate.service"


def test_the_unit_is_hardened():
    run("systemd-analyze", "security", "--offline=yes", "--threshold=20", UNIT)


def test_a_program_that_needs_a_newer_compilers_library_is_refused(tmp_path):
    library = tmp_path / "libstdc++.so.6"
    program = tmp_path / "quorate"
    package = tmp_path / "quorate.deb"
    (tmp_path / "library.c").write_text("int newer(void) { return 0; }")
    (tmp_path / "program.c").write_text("int newer(void); int main(void) { return newer(); }")
    run("cc", "-shared", "-fPIC", f"-Wl,-soname,{library.name}", "-o", library, tmp_path / "library.c")
    run("cc", f"-Wl,--enable-new-dtags,-rpath,{tmp_path}", "-o", program, tmp_path / "program.c", library)
    run(program)

    command = [CONFIGS / "debian/build.sh", program, "0.0.1", package]
    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 1 and "doesn't run with the libraries of Debian's packages" in done.stderr
    assert not package.exists()


@pytest.fixture
def root(buildah):
    """A fresh Debian on which the package is installed."""
    root = Path(buildah("mount", buildah("from", "--pull-never", "localhost/base")))
    shutil.copy(os.environ["QUORATE_DEB"], root / "quorate.deb")
    run("chroot", root, "dpkg", "--install", "quorate.deb")
    return root


def test_the_package_has_its_unit_and_changelog_where_debian_expects_them(tmp_path):
    package = os.environ["QUORATE_DEB"]
    run("dpkg-deb", "--extract", package, tmp_path)
    assert (tmp_path / "usr/lib/systemd/system/quorate.service").exists() and not (tmp_path / "lib").exists()
    changelog = run("dpkg-parsechangelog", "--file", tmp_path / "usr/share/doc/quorate/changelog.gz")
    for field in run("dpkg-deb", "--field", package, "Version", "Maintainer").splitlines():
        assert field in changelog.splitlines()


def test_an_ordinary_user_runs_the_tutorial(root, tmp_path, request):
    run("install", "-d", "-o", "1000", "-g", "1000", root / "data")
    config = {"User": "1000:1000", "Env": ["HOME=/data", "PATH=/usr/bin:/bin"]}
    network = Network(SimpleNamespace(root=root, config=config), tmp_path)
    request.addfinalizer(network.close)
    follow_tutorial(network.host("machine").run)


def test_an_upgrade_keeps_settings_and_a_purge_keeps_messages(root, tmp_path, request):
    install, settings = ["chroot", root, "dpkg", "--install", "quorate.deb"], root / "etc/quorate/node.toml"
    settings.write_text(settings.read_text() + "# mine\n")
    run(*install)
    assert "# mine" in settings.read_text()

    unit = dict(re.findall(r"^(\w+)=(.*)", UNIT.read_text(), re.MULTILINE))
    (root / "data").mkdir()
    env = ["QUORATE_SERVER=127.0.0.1:50051"]
    network = Network(SimpleNamespace(root=root, config={"User": unit["User"], "Env": env}), tmp_path)
    request.addfinalizer(network.close)
    machine, state = network.host("machine"), f"var/lib/{unit['StateDirectory']}"
    machine.mounts[f"/{state}"] = root / state
    machine.start(*unit["ExecStart"].split())
    with pytest.raises(AssertionError, match="has no API key"):
        machine.quorate("topic", "ls", "--timeout=90s")
    machine.env |= {"QUORATE_KEY_FILE": f"/{state}/admin.key", "QUORATE_CA_FILE": f"/{state}/ca.pem"}
    eventually(lambda: machine.quorate("cluster", "health"))
    machine.quorate("topic", "create", "books")
    machine.quorate("pub", "books", "hello")
    machine.process.terminate()
    assert machine.process.wait() == 0

    run("chroot", root, "dpkg", "--purge", "quorate")
    assert not settings.exists() and not (root / "usr/bin/quorate").exists()
    run(*install)
    machine.start(*unit["ExecStart"].split())
    assert eventually(lambda: machine.run("quorate", "read", "books", "--exit", "-o", "raw")) == "hello\n"
