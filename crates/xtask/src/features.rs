//! Gives all development builds the same features, so that they share their compiled crates (docs/design/builds.md).

use crate::steps::{Done, Failure, output};
use crate::tidy;
use crate::workspace::Workspace;
use std::collections::BTreeSet;

/// With these packages selected, cargo chooses the features that it chooses for the whole workspace. Neither has a
/// library or an example.
pub(crate) const SHARED: [&str; 2] = ["--package=quorate-workspace-hack", "--package=quorate-cli"];

/// Builds the programs that further arguments name. `--examples` only turns on the features of dev-dependencies.
pub(crate) const BUILD_LIKE_TESTS: [&str; 6] =
    ["build", "--locked", SHARED[0], SHARED[1], "--package=quorate-jepsen", "--examples"];

/// The beginnings of the names of crates that no Rust test links.
const BUILT_APART: [&str; 4] = ["xtask ", "quorate-python ", "pyo3", "forkguard "];

/// Fails if the workspace has a dependency or a feature that [`SHARED`] doesn't select.
pub(crate) fn check(workspace: &Workspace) -> Result<Done, Failure> {
    // Build dependencies are left out: `cargo tree` merges them with equal normal ones, and then omits lines.
    let arguments = ["tree", "--locked", "--edges=normal,dev,no-proc-macro", "--prefix=none", "--format={p} {f}"];
    let crates = |packages: &[&str]| {
        let tree = output(workspace.cargo(&arguments).args(packages))?;
        let lines = tree.lines().filter(|line| !BUILT_APART.iter().any(|name| line.starts_with(name)));
        Ok(BTreeSet::from_iter(lines.map(|line| line.trim_end_matches("(*)").trim().to_owned())))
    };
    let lacking = Vec::from_iter(&crates(&["--workspace"])? - &crates(&SHARED)?);
    tidy::conclude(&lacking, "Add the new dev-dependency, or its feature, to crates/workspace-hack/Cargo.toml.")
}
