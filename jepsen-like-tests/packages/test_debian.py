import os
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

from containers import CONFIGS, Network, eventually, run

UNIT = CONFIGS / "debian/quorate.service"


def test_the_unit_is_hardened():
    run("systemd-analyze", "security", "--offline=yes", "--threshold=20", UNIT)


def test_an_upgrade_keeps_settings_and_a_purge_keeps_messages(buildah, tmp_path, request):
    root = Path(buildah("mount", buildah("from", "--pull-never", "localhost/base")))
    shutil.copy(os.environ["QUORATE_DEB"], root / "quorate.deb")
    install, settings = ["chroot", root, "dpkg", "--install", "quorate.deb"], root / "etc/quorate/node.toml"
    run(*install)
    settings.write_text(settings.read_text() + "# mine\n")
    run(*install)
    assert "# mine" in settings.read_text()

    unit = dict(re.findall(r"^(\w+)=(.*)", UNIT.read_text(), re.MULTILINE))
    (root / "data").mkdir()
    network = Network(SimpleNamespace(root=root, config={"User": unit["User"], "Env": ["QUORATE_SERVER=127.0.0.1:50051"]}), tmp_path)
    request.addfinalizer(network.close)
    machine, state = network.host("machine"), f"var/lib/{unit['StateDirectory']}"
    machine.mounts[f"/{state}"] = root / state
    machine.start(*unit["ExecStart"].split())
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
