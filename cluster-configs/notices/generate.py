#!/usr/bin/env python3
"""Writes the licence notices of all third-party code in the program `quorate`, or in the Python SDK.

cargo-about decides which licence applies to each crate, and fails if deny.toml allows none of them. The notices
themselves are copied from the crates' sources, from Rust's toolchain, and from `other.txt`. Only the crate registry is
contacted. If QUORATE_NOTICES names the program's notices from an earlier run, they are copied instead.
"""

import argparse
import html
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]

NOTICE_FILE = re.compile(
    r"((un)?licen[cs]e|copying|copyright|notice|authors|patents)\b(?!.*\.(rs|py|yml)$)", re.IGNORECASE
)

# Notice files of sources that aren't compiled, and the GPL where another licence is offered.
NOT_APPLICABLE = {
    "librocksdb-sys": ["snappy/*", "rocksdb/COPYING", "rocksdb/utilities/transactions/lock/range/*"],
    "lz4-sys": ["liblz4/LICENSE", "liblz4/contrib/*", "liblz4/examples/*", "liblz4/programs/*", "liblz4/tests/*"],
    "zstd-sys": ["zstd/COPYING"],
}

# Bundled C and C++ sources whose notices stand only in their comments.
IN_COMMENTS = {
    "aws-lc-sys": ["aws-lc/third_party/jitterentropy/jitterentropy-library/jitterentropy.h"],
    "librocksdb-sys": ["rocksdb/util/crc32c.cc", "rocksdb/util/xxhash.h", "rocksdb/util/xxph3.h"],
    "zstd-sys": ["zstd/lib/dictBuilder/divsufsort.c", "zstd/lib/legacy/zstd_v07.c"],
}

INTRODUCTION = """Third-party notices of Quorate

{product} contains the works that this file lists. Where a work offers a choice of licences, Quorate uses
the one that is named here. The work's own files are reproduced in full, and may mention the others too.
"""

# A crate as `cargo metadata` describes it.
Crate = dict[str, Any]


def output(*command: str | Path) -> str:
    return subprocess.check_output(command, cwd=ROOT, encoding="utf-8").strip()


def linked_crates(root: str) -> set[str]:
    """The names and versions of the crates below `root`.

    A release is built with `--workspace`. The features of other members then add crates, so this reads the whole tree.
    """
    tree = output("cargo", "tree", "--frozen", "--workspace", "--edges=normal,no-proc-macro", "--prefix=depth")
    dependencies: dict[str, set[str]] = defaultdict(set)
    parents: list[str] = []
    for depth, name, version in re.findall(r"(?m)^(\d+)(\S+) v(\S+)", tree):
        parents[int(depth) :] = [f"{name} {version}"]
        if len(parents) > 1:
            dependencies[parents[-2]].add(parents[-1])
    linked: set[str] = set()
    found = {it for it in dependencies if it.startswith(f"{root} ")}
    while found:
        linked |= found
        found = {it for crate in found for it in dependencies[crate]} - linked
    return {it for it in linked if not it.startswith("quorate-")}


def licences() -> list[dict[str, Any]]:
    """cargo-about's licences, each with its standard text and the crates that use it."""
    allowed = tomllib.loads((ROOT / "deny.toml").read_text())["licenses"]["allow"]
    program = output(ROOT / ".ci/install-tools", "cargo-about")
    with TemporaryDirectory() as directory:
        config = Path(directory, "about.toml")
        # Its search for texts takes many minutes, and omits NOTICE files. `notices` finds the files by name instead.
        config.write_text(
            f"accepted = {json.dumps(allowed)}\nmax-depth = 0\nignore-dev-dependencies = true\n"
            "ignore-build-dependencies = true\nprivate = { ignore = true }\n"
        )
        options = ["--frozen", "--fail", "--workspace", "--format=json", f"--config={config}"]
        report = output(program, "generate", *options, "--target", output("rustc", "--print", "host-tuple"))
    return list(json.loads(report)["licenses"])


def notices(crate: Crate) -> Iterator[tuple[str, str]]:
    """The path and the text of each notice in a crate's sources."""
    directory = Path(crate["manifest_path"]).parent
    for file in sorted(it for it in directory.rglob("*") if NOTICE_FILE.match(it.name) and it.is_file()):
        path = str(file.relative_to(directory))
        if not any(fnmatch(path, it) for it in NOT_APPLICABLE.get(crate["name"], [])):
            yield path, read(file)
    for path in IN_COMMENTS.get(crate["name"], []):
        comments = [it for it in re.findall(r"(?ms)^/\*.*?\*/", read(directory / path)) if "Copyright" in it]
        if not comments:
            sys.exit(f"{directory / path} has no notice any more. Update IN_COMMENTS in {__file__}.")
        yield from ((path, it) for it in comments)


def read(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace")


def section(title: str, text: str) -> str:
    return "\n".join(["=" * 120, title, "=" * 120, "", text.strip("\n").rstrip(), ""])


def crate_sections(root: str) -> Iterator[str]:
    """The list of crates, their notices, and the standard texts of their licences. Equal notices stand once."""
    linked = linked_crates(root)
    crates: dict[str, Crate] = {}
    chosen: dict[str, list[str]] = defaultdict(list)
    standard_texts = {}
    for licence in licences():
        for crate in (it["crate"] for it in licence["used_by"]):
            if (name := f"{crate['name']} {crate['version']}") in linked:
                crates[name] = crate
                chosen[name].append(licence["id"])
                standard_texts[licence["id"]] = licence["text"]
    if missing := linked - crates.keys():
        sys.exit(f"cargo-about reports no licence for {', '.join(sorted(missing))}.")

    lines = []
    # The keys are the words of a text, because copies differ in their white space.
    texts: dict[str, tuple[str, list[str]]] = {}
    for name, crate in sorted(crates.items()):
        lines.append(f"{name}: {' AND '.join(chosen[name])}; {crate['repository'] or 'no repository'}")
        found = list(notices(crate))
        if not found:
            authors = ", ".join(crate["authors"]) or "see its repository"
            lines.append(f"    It has no licence file, so the standard text applies. Authors: {authors}")
        for path, text in found:
            texts.setdefault(" ".join(text.split()), (text, []))[1].append(f"{name}: {path}")
    yield section("Crates", "\n".join(lines))
    yield from (section("\n".join(files), text) for text, files in texts.values())
    yield from (section(f"The standard text of {name}", text) for name, text in standard_texts.items())


def standard_library_sections() -> Iterator[str]:
    directory = Path(output("rustc", "--print", "sysroot"), "share/doc/rust")
    page = directory / "COPYRIGHT-library.html"
    if not page.is_file():
        sys.exit(f"{page} is missing. Use a compiler from rustup.")
    text = html.unescape(re.sub(r"<[^>]*>", "", read(page).partition("<body>")[2]))
    yield section(f"The standard library of {output('rustc', '--version')}", re.sub(r"\n\s*\n", "\n\n", text))
    # The page names this licence without its text.
    yield section("The standard text of BSD-2-Clause", read(directory / "licenses/BSD-2-Clause.txt"))


def console_sections() -> Iterator[str]:
    for library in sorted(it for it in (ROOT / "crates/gateway/console/vendor").iterdir() if it.is_dir()):
        yield section(f"{library.name}, in the web console", read(library / "LICENSE"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python-sdk", action="store_true", help="cover the Python SDK instead of the program")
    parser.add_argument("output", type=Path)
    options = parser.parse_args()
    if not options.python_sdk and (earlier := os.environ.get("QUORATE_NOTICES")):
        shutil.copyfile(earlier, options.output)
        return
    # The other commands are offline, and read the crates of all platforms.
    output("cargo", "fetch", "--locked")
    if options.python_sdk:
        sections = [INTRODUCTION.format(product="The Python SDK"), *crate_sections("quorate-python")]
    else:
        sections = [INTRODUCTION.format(product="The program `quorate`"), *crate_sections("quorate-cli")]
        sections += [*console_sections(), read(HERE / "other.txt")]
    options.output.write_text("\n".join([*sections, *standard_library_sections()]), encoding="utf-8")


if __name__ == "__main__":
    main()
