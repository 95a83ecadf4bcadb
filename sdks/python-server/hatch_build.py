"""Puts the program that QUORATE_BIN names into the wheel, and tags the wheel with what that program needs."""

import json
import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from zipfile import ZipFile

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

# The tests use no glibc before 2.28, so the tag promises none.
GLIBC_MINOR_MIN = 28


def platform_tag(program: str) -> str:
    """The tag that auditwheel finds. That is a plain `linux` tag if the program meets no manylinux policy."""
    with TemporaryDirectory() as directory:
        # auditwheel reads only wheels.
        probe = Path(directory, f"probe-0-py3-none-{sysconfig.get_platform().replace('-', '_')}.whl")
        with ZipFile(probe, "w") as wheel:
            wheel.write(program, "quorate")
            wheel.writestr("probe-0.dist-info/RECORD", "quorate,,\n")
        report = json.loads(subprocess.check_output([sys.executable, "-m", "auditwheel", "show", "--json", probe]))
    return re.sub(r"(?<=manylinux_2_)\d+", lambda it: str(max(int(it[0]), GLIBC_MINOR_MIN)), report["overall_tag"])


class BinaryHook(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        program = os.environ["QUORATE_BIN"]
        build_data["shared_scripts"] = {program: "quorate"}
        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-{platform_tag(program)}"
