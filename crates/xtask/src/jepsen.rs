//! `cargo xtask sim`, `reference`, `chaos`, `failover` and `zones`: build the harness in `jepsen-like-tests`, and run
//! it.

use crate::features::BUILD_LIKE_TESTS;
use crate::steps::{Failure, Steps, run};
use crate::tasks::BUILD_ADVICE;
use crate::workspace::Workspace;
use crate::{setup, tools};
use clap::Args;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Arguments for the harness; `--help` lists them.
#[derive(Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Rest {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) arguments: Vec<String>,
}

/// Arguments of `cargo xtask sim` and `reference`.
#[derive(Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Sweep {
    /// Compile again at the highest optimisation level, which takes minutes; for long runs. Must come first
    #[arg(long)]
    optimised: bool,
    #[command(flatten)]
    rest: Rest,
}

/// The crates that `--optimised` compiles again. Third-party crates and our assertions stay as they are.
const OPTIMISED: [&str; 11] =
    ["api", "broker", "client", "consensus", "jepsen", "kafka", "model", "proto", "server", "storage", "types"];

/// Turns off openraft's validation of its state on every access, which takes an eighth of a run's time. Tests keep it.
const WITHOUT_STATE_CHECKS: [&str; 2] = ["--config", "profile.dev.package.validit.debug-assertions=false"];

/// The binary of `jepsen-like-tests`.
pub(crate) const HARNESS: &str = "harness";

/// Runs a subcommand of the harness that needs no broker program. Without `--optimised`, it reuses the build of
/// `cargo xtask test`.
pub(crate) fn sweep(subcommand: &str, Sweep { optimised, rest }: &Sweep) -> Result<(), Failure> {
    let (workspace, steps) = prepare(0)?;
    let mut build = workspace.cargo(&BUILD_LIKE_TESTS);
    build.args(["--bin", HARNESS]);
    if *optimised {
        build.args(WITHOUT_STATE_CHECKS).env("CARGO_INCREMENTAL", "0");
        for package in OPTIMISED {
            build.arg("--config").arg(format!("profile.dev.package.quorate-{package}.opt-level=3"));
        }
    }
    build_and_run(&workspace, steps, build, subcommand, rest)
}

/// Builds the harness and the broker, and runs a subcommand of the harness.
pub(crate) fn run_harness(subcommand: &str, rest: &Rest) -> Result<(), Failure> {
    let (workspace, mut steps) = prepare(1)?;
    steps.run("tools of the faults", || setup::try_install(&workspace, &tools::FOR_FAULTS))?;
    build_and_run(&workspace, steps, build_with_broker(&workspace), subcommand, rest)
}

/// The command that builds the harness and the broker.
pub(crate) fn build_with_broker(workspace: &Workspace) -> Command {
    let mut build = workspace.cargo(&BUILD_LIKE_TESTS);
    build.args(["--bin", HARNESS, "--bin", "quorate"]);
    build
}

/// Prepares the build. `more` counts the caller's steps before the two of [`build_and_run`].
pub(crate) fn prepare(more: usize) -> Result<(Workspace, Steps), Failure> {
    let mut workspace = Workspace::find()?;
    let mut steps = Steps::new(4 + more);
    setup::prepare_build(&mut workspace, &mut steps)?;
    Ok((workspace, steps))
}

/// Runs `build`, and then replaces this process with the harness, so that Ctrl-C reaches it and its children.
pub(crate) fn build_and_run(
    workspace: &Workspace,
    mut steps: Steps,
    mut build: Command,
    subcommand: &str,
    rest: &Rest,
) -> Result<(), Failure> {
    steps.run("build", || run(&mut build, BUILD_ADVICE))?;
    let mut command = Command::new(workspace.built("debug", HARNESS));
    command.arg(subcommand).args(&rest.arguments);
    steps.run(subcommand, || {
        let error = command.exec();
        Err(Failure::new(format!("`{HARNESS}` could not be started: {error}."), BUILD_ADVICE))
    })
}
