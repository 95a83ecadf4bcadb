"""Turns the released manual's programs that aren't on a page for the runner into such pages.

These are the programs on the pages of Go and Rust, and the example files to which pages link.
"""

import re
from collections.abc import Callable
from pathlib import Path

from manual_pages import blocks_of
from manual_runner import REPOSITORY

GO_PAGE = "docs/clients/go.md"
GO_MODULE = "example.com/quorate/sdks/go"
RUST_SOURCE = 'git = "https://example.com/quorate.git"'
EXAMPLES_DEPENDENCIES = f"""[dependencies]
quorate-client = {{ {RUST_SOURCE}, features = ["bus"] }}
futures = "0.3"
serde = {{ version = "1", features = ["derive"] }}
serde_json = "1"
tokio = {{ version = "1", features = ["macros", "rt-multi-thread", "signal", "sync"] }}
"""
# The compiled dependencies are kept for later runs. Each run gets its own programs, in its own `target`.
CARGO_BUILD = """cp "$REPOSITORY/Cargo.lock" .
export CARGO_BUILD_BUILD_DIR="${CARGO_TARGET_DIR:-$REPOSITORY/target}/sdks/released-manual" CARGO_TARGET_DIR=target
cargo clean --offline --quiet --package program
cargo build --offline --quiet"""

ONE_NODE = "<!-- test: page, one node -->\n"
NO_CLUSTER = "<!-- test: page, no cluster -->\n"


def converter(path: str) -> Callable[[str], str] | None:
    """Returns the function that makes a page of a released file's text, if this module has one."""
    if Path(path).full_match("crates/client/examples/*.rs"):
        return _rust_example
    return {
        GO_PAGE: _go_page,
        "docs/clients/rust.md": _rust_page,
        "docs/examples/bus_worker.py": _bus_worker,
        "docs/examples/order_saga.py": _order_saga,
    }.get(path)


def block(language: str, code: str, comment: str = "") -> str:
    return (f"<!-- test: {comment} -->\n" if comment else "") + f"```{language}\n{code.rstrip()}\n```\n"


def _examples(text: str, language: str) -> list[tuple[str, str]]:
    """Returns each block of a language with the output that follows it, which may be empty."""
    return re.findall(f"```{language}\n(.*?)```\n(?:```text\n(.*?)```)?", text, re.DOTALL)


def _run(program: str, output: str, *, until_ctrl_c: bool) -> str:
    if not until_ctrl_c:
        return block("sh", program) + block("text", output)
    return block("sh", program, "background") + block("text", output) + block("sh", "kill -INT -- -$BACKGROUND")


def _go_page(text: str) -> str:
    """Like sdks/go/guide_test.go, this runs the programs in order, and only compiles the single functions."""
    examples = _examples(text, "go")
    # The later programs use the function `check` of the first one.
    check = 'package main\nimport "log"\nfunc check' + examples[0][0].partition("func check")[2]
    functions = f'package shop\nimport ("context"; "time"; quorate "{GO_MODULE}")\n'
    files = runs = ""
    for number, (code, output) in enumerate(examples):
        if code.startswith("package main"):
            files += block("go", code, f"file program{number}/main.go")
            files += block("go", check, f"file program{number}/check.go") if number else ""
            runs += _run(f"bin/program{number}", output, until_ctrl_c="// until Ctrl-C" in code)
        elif code.startswith("package shop"):
            files += block("go", code, "file shop/shop_test.go")
        elif not code.startswith("func tracing"):  # It needs OpenTelemetry, which the SDK's module doesn't require.
            functions += code

    build = f"""cp "$REPOSITORY"/sdks/go/go.{{mod,sum}} .
go mod edit -module guide -require {GO_MODULE}@v0.0.0 -replace {GO_MODULE}="$REPOSITORY/sdks/go"
go build -buildvcs=false -ldflags='-s -w' -o bin/ ./...
go test -vet=off ./shop
quorate keyring create shop.json --signer shop"""
    files += block("go", functions, "file shop/shop.go")
    return ONE_NODE + "<!-- test: needs go -->\n" + files + block("sh", build) + runs


def _cargo_build(dependencies: str) -> str:
    client = dependencies.replace(RUST_SOURCE, f'path = "{REPOSITORY}/crates/client"')
    manifest = f'[package]\nname = "program"\nedition = "2024"\n{client}[workspace]\n[profile.dev]\ndebug = false\n'
    return "<!-- test: needs cargo -->\n" + block("toml", manifest, "file Cargo.toml") + block("sh", CARGO_BUILD)


def _rust_page(text: str) -> str:
    """Like crates/cli/tests/readme.rs, this builds the programs with the page's dependencies, and runs them in order."""
    dependencies = next(it.code for it in blocks_of(text) if it.language == "toml")
    files = runs = ""
    for number, (code, output) in enumerate(_examples(text, "rust")):
        files += block("rust", code, f"file src/bin/program{number}.rs")
        runs += _run(f"target/debug/program{number}", output, until_ctrl_c="ctrl_c()" in code)
    return ONE_NODE + files + _cargo_build(dependencies) + runs


def _rust_example(code: str) -> str:
    """The manual shows no output of these programs, so they are only compiled."""
    return NO_CLUSTER + block("rust", code, "file src/main.rs") + _cargo_build(EXAMPLES_DEPENDENCIES)


def _order_saga(code: str) -> str:
    output = "…\norder-1 completed\n…\norder-2 compensated PermanentError: the card was declined"
    return ONE_NODE + block("python", code) + block("text", output)


def _bus_worker(code: str) -> str:
    caller = """import quorate
with quorate.Client() as client, client.bus("shop", "orders") as bus:
    task = bus.submit_task("send_mail", {"address": "ann@example.com"})
    saga = bus.create_saga("order", [quorate.Step("charge")])
    print(bus.wait_for_task(task).state, bus.execute_saga(saga, "first", {"cents": 990}).status)"""
    workers = "".join(block("sh", f"python bus_worker.py {role}", "background") for role in ("task", "action"))
    files = block("python", code, "file bus_worker.py")
    return ONE_NODE + files + workers + block("python", caller) + block("text", "done completed")
