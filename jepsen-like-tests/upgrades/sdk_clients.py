"""Programs that use the Python and Go SDKs of the last release, because users upgrade their SDKs last.

Each takes a name for its resources, and prints how many jobs it has handled after each turn. When its input ends, it
checks that nothing is lost, and exits.
"""

import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from nodes import PATIENCE_SECONDS, eventually, require

HERE = Path(__file__).resolve().parent


@dataclass
class Program:
    name: str
    process: subprocess.Popen[bytes]
    progress: Path
    log: Path

    def handled(self) -> int:
        return max(map(int, self.progress.read_text().split()), default=0)

    def require_code(self, expected: int | None) -> None:
        code = self.process.poll()
        require(code == expected, f"{self.name} ended with {code}: {self.log.read_text()}")

    def wait_for_progress(self) -> None:
        before = self.handled()

        def is_not_stuck() -> None:
            has_ended = self.process.poll() is not None
            require(has_ended or self.handled() > before, f"{self.name} is stuck after {before} jobs: see {self.log}")

        eventually(is_not_stuck)
        self.require_code(None)


class SdkClients:
    def __init__(self, directory: Path, release: str, env: dict[str, str]) -> None:
        self.directory, self.release, self.env = directory, release, env
        self.commands = {
            "python": [directory / "venv/bin/python", HERE / "python_client.py"],
            "go": [directory / "go_client"],
        }
        self.programs: list[Program] = []

    def install(self) -> None:
        self.directory.mkdir()
        archive = self.directory / "sdks.tar"
        git = ["git", "archive", f"--output={archive}", f"{self.release}:sdks", "python", "go"]
        subprocess.run(git, cwd=HERE.parents[1], check=True)
        shutil.unpack_archive(archive, self.directory)

        subprocess.run([sys.executable, "-m", "venv", "venv"], cwd=self.directory, check=True)
        subprocess.run([self.directory / "venv/bin/pip", "install", "-q", "./python"], cwd=self.directory, check=True)

        # Within the SDK's module, the program gets the release's versions of all libraries.
        package = self.directory / "go/go_client"
        package.mkdir()
        shutil.copy(HERE / "go_client.go", package)
        subprocess.run(["go", "build", "-o", self.directory / "go_client"], cwd=package, check=True)

    def start(self, session: str) -> None:
        for language, command in self.commands.items():
            name = f"{language}-{session}"
            progress, log = self.directory / f"{name}.txt", self.directory / f"{name}.log"
            with progress.open("wb") as out, log.open("wb") as err:
                process = subprocess.Popen(
                    [*command, name], env=self.env, stdin=subprocess.PIPE, stdout=out, stderr=err
                )
            self.programs.append(Program(name, process, progress, log))

    def wait_for_progress(self) -> None:
        for program in self.programs:
            program.wait_for_progress()

    def stop(self) -> str:
        """Lets the programs check their data. Returns a summary."""
        for program in self.programs:
            program.process.communicate(timeout=PATIENCE_SECONDS)
            program.require_code(0)
        summary = ", ".join(f"{program.handled()} jobs of {program.name}" for program in self.programs)
        self.programs.clear()
        return summary

    def kill(self) -> None:
        for program in self.programs:
            program.process.kill()
            program.process.wait()
