"""The unpacked files of QUORATE_RELEASE, a fresh Debian, and the image with the package that QUORATE_DEB names.

The image is built without a daemon or an image registry.
"""

import json
import os
import platform
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from containers import CONFIGS, Network, run

NOTICES = "THIRD-PARTY-NOTICES.txt"

# A development build needs the libraries of its machine.
collect_ignore = [] if "QUORATE_RELEASE_COMPILER" in os.environ else ["test_portable.py"]


def released(pattern):
    (file,) = Path(os.environ["QUORATE_RELEASE"]).glob(pattern)
    return file


@pytest.fixture(scope="session")
def archive(tmp_path_factory):
    root = tmp_path_factory.mktemp("archive")
    run("tar", "-xf", released("*.tar.gz"), "-C", root)
    (directory,) = root.iterdir()
    yield SimpleNamespace(program=directory / "quorate", notices=directory / NOTICES)
    shutil.rmtree(root)


@pytest.fixture(scope="session")
def package(tmp_path_factory):
    root, file = tmp_path_factory.mktemp("deb"), released("*.deb")
    run("dpkg-deb", "--extract", file, root)
    yield SimpleNamespace(file=file, program=root / "usr/bin/quorate", notices=root / "usr/share/doc/quorate" / NOTICES)
    shutil.rmtree(root)


@pytest.fixture(scope="session")
def wheels(tmp_path_factory):
    root, files = tmp_path_factory.mktemp("wheels"), [released("quorate-*.whl"), released("quorate_server-*.whl")]
    run(sys.executable, "-m", "pip", "install", "--no-compile", "--no-index", "--no-deps", "--target", root, *files)
    (metadata,) = root.glob("quorate_server-*.dist-info")
    yield SimpleNamespace(files=files, root=root, program=root / "bin/quorate", notices=metadata / "licenses" / NOTICES)
    shutil.rmtree(root)


@pytest.fixture(scope="session")
def buildah(tmp_path_factory):
    """buildah with a store of its own, which has the image `base`."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    folder = tmp_path_factory.mktemp("images")

    def call(*arguments):
        return run("buildah", "--root", folder / "store", "--runroot", folder / "run", "--storage-driver=vfs", *arguments).strip()

    run("mmdebstrap", "--variant=apt", "--include=passwd", platform.freedesktop_os_release()["VERSION_CODENAME"], folder / "base.tar")
    base = call("from", "scratch")
    call("add", base, folder / "base.tar", "/")
    call("commit", "--rm", base, "base")
    yield call
    shutil.rmtree(folder)


@pytest.fixture(scope="session")
def image(buildah, tmp_path_factory):
    context = tmp_path_factory.mktemp("package")
    shutil.copy(os.environ["QUORATE_DEB"], context / "quorate.deb")
    # The OCI format would drop the health check.
    options = ["--format=docker", "--isolation=chroot", "--pull-never", "--build-arg=BASE=localhost/base"]
    buildah("build", *options, f"--build-context=package={context}", "--tag=quorate", CONFIGS / "docker")
    root = Path(buildah("mount", buildah("from", "--pull-never", "localhost/quorate")))
    return SimpleNamespace(root=root, config=json.loads(buildah("inspect", "--type=image", "quorate"))["Docker"]["config"])


@pytest.fixture
def network(image, tmp_path):
    made = Network(image, tmp_path)
    yield made
    made.close()
    shutil.rmtree(tmp_path)
