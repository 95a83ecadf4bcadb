"""A fresh Debian and the image on top of it, built without a daemon or an image registry. QUORATE_DEB names the package."""

import json
import os
import platform
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from containers import CONFIGS, Network, run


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
