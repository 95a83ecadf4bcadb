"""The releases whose programs must keep working, and their files from git history."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


class Failure(Exception):
    """An error whose text says what to do."""


@dataclass(frozen=True)
class Release:
    version: str
    commit: str

    def __str__(self) -> str:
        return f"{self.version} ({self.commit})"

    def extract(self, directory: Path, paths: Iterable[str] = ()) -> Path:
        """Replaces `directory` with the release's files below `paths`, or with all of them."""
        probe = ["git", "-C", str(ROOT), "rev-parse", "--verify", "--quiet", f"{self.commit}^{{commit}}"]
        if subprocess.run(probe, capture_output=True, check=False).returncode:
            raise Failure(
                f"git knows no commit {self.commit}, which is the release {self.version}. "
                "A shallow clone lacks the older commits: run `git fetch --unshallow`."
            )
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        archive = subprocess.check_output(["git", "-C", str(ROOT), "archive", self.commit, *paths])
        subprocess.run(["tar", "-x", "-C", str(directory)], input=archive, check=True)
        return directory


RELEASES = (Release("0.2.0", "e827e83"), Release("0.3.0", "a5b0f98"), Release("0.4.0", "1877a60"))


def current_files(directory: str) -> list[str]:
    """The working tree's files below a directory, without those that git ignores."""
    command = ["git", "-C", str(ROOT), "ls-files", "-z", "--cached", "--others", "--exclude-standard", directory]
    paths = subprocess.check_output(command, text=True).split("\0")
    return sorted({path for path in paths if (ROOT / path).is_file()})


def work_directory() -> Path:
    """The place in the target directory that check.sh has chosen."""
    return Path(os.environ["RELEASED_WORK"])


def program_in(variable: str) -> str:
    """The absolute path of the program `quorate` that an environment variable names."""
    program = shutil.which(os.environ.get(variable, ""))
    if not program:
        raise Failure(f"Set {variable} to the path of the program quorate.")
    return os.path.abspath(program)


def exit_with(main: Callable[[], None]) -> NoReturn:
    try:
        main()
    except Failure as failure:
        sys.exit(str(failure))
    sys.exit(0)
