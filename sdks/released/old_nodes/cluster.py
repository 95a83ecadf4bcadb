"""A development cluster whose nodes are those of a release.

As a program, this file prints the commits that the tests would have to build, so that `.ci/run` can build them first.
"""

import functools
import json
import os
import random
import subprocess
from pathlib import Path
from typing import Any

from releases import RELEASES, ROOT, Failure, Release, program_in

# The longest time that one command or program may take, in seconds.
TIMEOUT = 180
# The system gives none of these ports to outgoing connections, so a killed node finds its ports free again.
FIRST_PORTS = range(20_000, 30_000)

# Only `apply` is tested at nodes of the first release, and only if its program is given.
FIRST_RELEASE, *LATER_RELEASES = RELEASES


def variable_of(release: Release) -> str:
    return f"QUORATE_BIN_{release.version.replace('.', '_')}"


def commits_to_build() -> list[str]:
    """The commits of the tested releases whose programs no variable names."""
    return [release.commit for release in LATER_RELEASES if not os.environ.get(variable_of(release))]


@functools.cache
def build_once(release: Release) -> subprocess.CompletedProcess[str]:
    """Returns a failed build instead of raising, because the cache keeps no exception and each test would repeat it."""
    command = ["cargo", "xtask", "build-version", release.commit]
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)


def program_of(release: Release) -> str:
    """The release's `quorate`. It is built from git history unless the release's variable names it."""
    if os.environ.get(variable_of(release)):
        return program_in(variable_of(release))

    build = build_once(release)
    if build.returncode != 0:
        raise Failure(
            f"The build of {release} failed. Run `{' '.join(build.args)}` to see why, "
            f"or set {variable_of(release)} to the path of that release's program."
        )
    return str(ROOT / build.stdout.splitlines()[-1])


class Cluster:
    """Keeps its data and its context in `directory`, apart from the user's own development cluster."""

    def __init__(self, release: Release, directory: Path) -> None:
        self.release = release
        self.directory = directory
        self.current_program = program_in("QUORATE_BIN")
        self.released_program = program_of(release)
        # `quorate dev` takes the first free ports from this one upwards.
        self.first_port = random.choice(FIRST_PORTS)
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        self.env |= {f"XDG_{kind}_HOME": str(directory / "user") for kind in ("CONFIG", "STATE", "DATA")}

    def start_one_node(self) -> None:
        [started] = self.released("dev", "--detach", "--nodes=1", f"--first-port={self.first_port}")
        self.env["QUORATE_SERVER"] = ",".join(started["servers"])

    def close(self) -> None:
        # Both commands fail if no node runs, which is as good.
        self.run(self.released_program, "dev", "kill", "all")
        self.run(self.released_program, "dev", "stop")

    def current(self, *arguments: str) -> list[Any]:
        """Runs today's command, and returns the JSON objects that it prints."""
        return [json.loads(line) for line in self.lines_of(self.current_program, *arguments, "--output=json")]

    def released(self, *arguments: str) -> list[Any]:
        """Runs the release's own command, and returns the JSON objects that it prints."""
        return [json.loads(line) for line in self.lines_of(self.released_program, *arguments, "--output=json")]

    def lines_of(self, *command: str, stdin: str = "") -> list[str]:
        """Runs a program that must succeed, and returns its output."""
        done = self.run(*command, stdin=stdin)
        assert done.returncode == 0, f"`{' '.join(command)}` failed at {self.release}:\n{done.stdout}{done.stderr}"
        return done.stdout.splitlines()

    def run(self, *command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command,
            cwd=self.directory,
            env=self.env,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )


if __name__ == "__main__":
    print(*commits_to_build())
