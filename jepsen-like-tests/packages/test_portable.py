"""The released program needs only glibc 2.28. QUORATE_RELEASE_COMPILER names the compiler that links against that."""

import os
import re
import shutil
from pathlib import Path

import pytest
from containers import run
from tutorial import follow_tutorial, new_user

GLIBC = "2.28"
SYSTEM_LIBRARY = r"(ld-linux-[\w-]+|lib(c|dl|gcc_s|m|pthread|rt|util))\.so\.\d"


@pytest.mark.parametrize("file", ["archive", "package", "wheels"])
def test_the_program_needs_no_newer_glibc_no_cxx_library_and_no_rpath(request, file):
    program = request.getfixturevalue(file).program
    headers = run("env", "LC_ALL=C", "readelf", "--wide", "--program-headers", "--dynamic", program)
    needed = re.findall(r"\(NEEDED\).*\[(.+)\]", headers)
    assert "libc.so.6" in needed and all(re.fullmatch(SYSTEM_LIBRARY, it) for it in needed), needed
    assert not re.findall(r"\((?:RPATH|RUNPATH)\).*", headers)
    assert re.search(r"interpreter: /lib(64)?/ld-linux", headers)
    versions = re.findall(r"Name: GLIBC_2\.(\d+)", run("env", "LC_ALL=C", "readelf", "--version-info", program))
    assert max(map(int, versions)) <= int(GLIBC.removeprefix("2."))


def test_the_package_and_the_wheel_ask_for_that_glibc(package, wheels):
    assert f"libc6 (>= {GLIBC})," in run("dpkg-deb", "--field", package.file, "Depends")
    assert f"-manylinux_{GLIBC.replace('.', '_')}_" in wheels.files[-1].name


def test_the_program_runs_the_tutorial_with_that_glibc(archive, tmp_path):
    if os.geteuid() != 0:
        pytest.skip("needs root")
    # `quorate dev` starts its nodes from its own file, so it isn't enough to start it through the old loader.
    compiler, root = os.environ["QUORATE_RELEASE_COMPILER"], tmp_path / "root"
    shutil.copytree(Path(run(compiler, "-print-sysroot").strip(), "lib64"), root / "lib64", symlinks=True)
    assert (root / "lib64/libc.so.6").resolve().name == f"libc-{GLIBC}.so"
    shutil.copy(run(compiler, "-print-file-name=libgcc_s.so.1").strip(), root / "lib64")
    shutil.copy(archive.program, root)
    (root / "lib").symlink_to("lib64")
    for name in ["dev", "proc", "home", "tmp"]:
        (root / name).mkdir()
    preparation = """
        mount --rbind /dev ../root/dev
        mount --rbind /proc ../root/proc
        quorate() { HOME=/home chroot ../root /quorate "$@"; }
    """
    user = new_user(tmp_path / "home", root)
    follow_tutorial(lambda *command: user("unshare", "--mount", *command), preparation)
