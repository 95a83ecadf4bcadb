//! Compares the working tree with the releases in git history. The programs are in `sdks/released`.

use crate::setup;
use crate::steps::{Done, Failure, Steps, run};
use crate::tools::{self, PYTHON, SEMVER_CHECKS};
use crate::workspace::Workspace;
use std::process::Command;

const SCRIPT: &str = "sdks/released/check.sh";

fn script(workspace: &Workspace, check: &str) -> Command {
    let mut script = workspace.command(workspace.root.join(SCRIPT));
    script.arg(check).env("CARGO_TARGET_DIR", &workspace.target);
    script
}

/// Fails if a released RPC, command, flag, setting, metric or name of an SDK is gone or has changed.
pub(crate) fn names(workspace: &Workspace) -> Result<Done, Failure> {
    let advice = "Keep a released name as it is, and add a new one beside it.";
    tools::with(workspace, &[PYTHON], || run(&mut script(workspace, "names"), advice))
}

/// `cargo xtask semver`. It compiles the SDK's dependencies for each release, so `verify` leaves it out.
pub(crate) fn semver() -> Result<(), Failure> {
    let workspace = Workspace::find()?;
    let mut steps = Steps::new(2);
    steps.run("tools", || setup::require(&workspace, &[PYTHON, SEMVER_CHECKS]))?;
    steps
        .run("the Rust SDK and its releases", || run(&mut script(&workspace, "semver"), "Read the failures above."))?;
    steps.finish("semver", "")
}
