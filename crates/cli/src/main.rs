//! The `quorate` binary. It joins the command line of `quorate-commands` with the server.

// These macros would print users' text without escaping it.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[cfg(feature = "server")]
mod server_side;

use std::process::ExitCode;

/// Faster than the system's allocator for a node's many small allocations (docs/design/raft.md).
#[cfg(feature = "server")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[cfg(feature = "server")]
fn main() -> ExitCode {
    quorate_commands::main(Some(&server_side::WithServer))
}

#[cfg(not(feature = "server"))]
fn main() -> ExitCode {
    quorate_commands::main(None)
}
