"""Runs cargo-semver-checks for the Rust SDK against each release."""

import shutil
import subprocess
import tomllib

from releases import RELEASES, ROOT, Failure, Release, exit_with, work_directory


def is_compatible(release: Release) -> bool:
    tree = release.extract(work_directory() / "semver" / release.version)
    features = tomllib.loads((tree / "crates/client/Cargo.toml").read_text())["features"].keys() - {"sabotage"}
    command = ["cargo", "semver-checks", "--package=quorate-client", f"--baseline-root={tree}"]
    command += ["--only-explicit-features", *(f"--features={it}" for it in sorted(features))]
    # By its numbers, each version below 1.0 would count as a major one, which may break anything.
    command += ["--release-type=minor"]
    print(f"  $ {' '.join(command)}", flush=True)
    return subprocess.call(command, cwd=ROOT) == 0


def main() -> None:
    if not shutil.which("cargo-semver-checks"):
        raise Failure("Install cargo-semver-checks: `cargo install --locked cargo-semver-checks`.")
    if failed := [str(release) for release in RELEASES if not is_compatible(release)]:
        raise Failure(f"The comparison with {' and '.join(failed)} failed. See docs/reference/compatibility.md.")


if __name__ == "__main__":
    exit_with(main)
