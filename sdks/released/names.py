"""Fails if a name of a release is gone from the working tree, or has changed. Builds nothing."""

import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import exceptions
import names_go
import names_pages
import names_proto
import names_python
import names_rust
from releases import RELEASES, ROOT, Failure, exit_with
from shapes import Names, breaks

# The directories that the readers need.
SOURCES = ("proto", "docs/reference", "sdks/python/src", "sdks/go", "crates")

READERS: dict[str, Callable[[Path], Names]] = {
    "RPCs": names_proto.read,
    "commands": names_pages.commands,
    "settings": names_pages.settings,
    "metrics": names_pages.metrics,
    "errors": names_pages.errors,
    "Python": names_python.read,
    "Go": names_go.read,
    "Rust": names_rust.read,
}


def read(root: Path) -> Names:
    names: Names = {}
    for subject, reader in READERS.items():
        found = reader(root)
        if not found:
            raise Failure(f"No names of {subject} were found in {root}. Adapt {reader.__module__}.py to their format.")
        names |= found
    return names


def main(root: Path = ROOT) -> None:
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor() as threads:
        trees = [release.extract(Path(directory, release.version), SOURCES) for release in RELEASES]
        current, *released = threads.map(read, [root, *trees])
    broken: dict[str, list[str]] = {}
    for release, names in zip(RELEASES, released, strict=True):
        print(f"  compared {len(names)} names of {release}")
        for change in breaks(names, current):
            broken.setdefault(change, []).append(str(release))
    for change in exceptions.load().changes:
        if not broken.pop(change, None):
            raise Failure(f"The exception `{change}` matches no change. Remove it from {exceptions.FILE}.")
    for change, releases in broken.items():
        print(f"  {change}; released in {' and '.join(releases)}", flush=True)
    if broken:
        raise Failure(f"{len(broken)} change(s) break released programs. See docs/reference/compatibility.md.")


if __name__ == "__main__":
    exit_with(main)
