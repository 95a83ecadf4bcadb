//! `cargo xtask upgrade`: has a cluster of the last release upgraded under load.

use crate::jepsen::{self, Rest};
use crate::rocksdb;
use crate::steps::{Done, Failure, Steps, run};
use crate::tasks::BUILD_ADVICE;
use crate::versions::{self, RELEASED};
use crate::workspace::Workspace;
use clap::Args;
use std::path::{Path, PathBuf};

#[derive(Args)]
pub(crate) struct Upgrade {
    /// The `quorate` of the last release [default: build it]
    #[arg(long, value_name = "QUORATE")]
    released: Option<PathBuf>,
    /// Hold the upgrade, go back, and upgrade again, under the load of that release's SDKs. Needs Python and Go
    #[arg(long, conflicts_with_all = ["close", "arguments"])]
    take_back: bool,
    /// Close the cluster once it is upgraded, still under load
    #[arg(long)]
    close: bool,
    /// Further options of `cargo xtask chaos`, such as `--workload log`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

impl Upgrade {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let (mut workspace, mut steps) = jepsen::prepare(usize::from(self.released.is_none()))?;
        let released = match self.released {
            Some(program) => program.canonicalize().map_err(|error| {
                Failure::new(format!("--released {}: {error}.", program.display()), "Name the release's `quorate`.")
            })?,
            None => build_released(&mut workspace, &mut steps)?,
        };
        if self.take_back {
            return take_back(&workspace, steps, &released);
        }

        // The user's arguments override these, because the last of two equal options wins.
        let released = released.display().to_string();
        let defaults = ["--workload", "queue", "--faults", "none", "--upgrade-from", &released, "--verbose"];
        // The cluster is closed after the upgrade, which takes a minute by itself, so the run must be longer.
        let closing: &[&str] = if self.close { &["--close", "--duration", "2m"] } else { &[] };
        let defaults = defaults.into_iter().chain(closing.iter().copied()).map(str::to_owned);
        let arguments = defaults.chain(self.arguments).collect();
        jepsen::build_and_run(&workspace, steps, jepsen::build_with_broker(&workspace), "chaos", &Rest { arguments })
    }
}

fn build_released(workspace: &mut Workspace, steps: &mut Steps) -> Result<PathBuf, Failure> {
    let mut program = PathBuf::new();
    steps.run(&format!("build {RELEASED}"), || {
        rocksdb::provide_compiled(workspace)?;
        program = versions::build(workspace, RELEASED)?;
        Ok(Done::Passed)
    })?;
    Ok(program)
}

fn take_back(workspace: &Workspace, mut steps: Steps, released: &Path) -> Result<(), Failure> {
    steps.run("build", || run(&mut jepsen::build_with_broker(workspace), BUILD_ADVICE))?;
    steps.run("upgrade, go back, and upgrade again", || {
        let mut script = workspace.command(workspace.root.join("jepsen-like-tests/upgrades/take_back.py"));
        script.arg(released).arg(workspace.built("debug", "quorate")).arg(RELEASED).env("PYTHONDONTWRITEBYTECODE", "1");
        run(&mut script, "The output above names the directory with the nodes' logs.")
    })?;
    steps.finish("upgrade", "")
}
