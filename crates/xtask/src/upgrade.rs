//! `cargo xtask upgrade`: builds an older version, and has a cluster of it upgraded under load.

use crate::jepsen::{self, Rest};
use crate::rocksdb;
use crate::sabotage::{self, process};
use crate::steps::{Done, Failure, run};
use crate::tasks::BUILD_ADVICE;
use crate::versions::{self, RELEASED};
use clap::Args;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

#[derive(Args)]
pub(crate) struct Upgrade {
    /// The older version: any commit that git knows
    #[arg(long, value_name = "REV", default_value = RELEASED, default_value_if("sabotage", "true", LOWER_LEVEL))]
    from: String,
    /// Upgrade to a build whose nodes ignore the others' feature level, and expect the test to fail
    #[arg(long)]
    sabotage: bool,
    /// Close the cluster once it is upgraded, still under load
    #[arg(long, conflicts_with = "sabotage")]
    close: bool,
    /// Further options of `cargo xtask chaos`, such as `--workload log`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

impl Upgrade {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let (mut workspace, mut steps) = jepsen::prepare(if self.sabotage { 2 } else { 1 })?;
        let mut older = None;
        steps.run(&format!("build {}", self.from), || {
            rocksdb::provide_compiled(&mut workspace)?;
            older = Some(versions::build(&workspace, &self.from)?);
            Ok(Done::Passed)
        })?;
        let older = older.expect("the step has passed").display().to_string();

        // The user's arguments override these, because the last of two equal options wins.
        let defaults = ["--workload", "queue", "--faults", "none", "--upgrade-from", &older, "--verbose"];
        // The cluster is closed after the upgrade, which takes a minute by itself, so the run must be longer.
        let closing: &[&str] = if self.close { &["--close", "--duration", "2m"] } else { &[] };
        let defaults = defaults.into_iter().chain(closing.iter().copied()).map(str::to_owned);
        let arguments: Vec<String> = defaults.chain(self.arguments).collect();
        if !self.sabotage {
            return jepsen::build_and_run(
                &workspace,
                steps,
                jepsen::build_with_broker(&workspace),
                "chaos",
                &Rest { arguments },
            );
        }

        let mut sabotaged = PathBuf::new();
        steps.run("build with a planted bug", || {
            sabotaged = sabotage::build_binary(&workspace, "quorate-cli", "quorate")?;
            Ok(Done::Passed)
        })?;
        steps.run("build", || run(&mut jepsen::build_with_broker(&workspace), BUILD_ADVICE))?;

        steps.run("upgrade to the planted bug", || {
            let mut chaos = Command::new(workspace.built("debug", jepsen::HARNESS));
            chaos.arg("chaos").args(arguments).arg("--quorate").arg(&sabotaged).env(sabotage::VARIABLE, PLANTED);
            expect_noticed(&mut chaos, &sabotaged.with_extension("txt"))
        })?;
        steps.finish("upgrade", "")
    }
}

/// A release with a lower feature level than this version's. The planted bug harms no other.
const LOWER_LEVEL: &str = "3daef79";
/// The bug of `cargo xtask upgrade --sabotage`.
const PLANTED: &str = "level-not-asked";
/// The output that the planted bug must cause.
const NOTICED: &str = "an older node was refused during the upgrade";
const UPGRADE_TIME: Duration = Duration::from_secs(600);

fn expect_noticed(chaos: &mut Command, output: &Path) -> Result<Done, Failure> {
    let ended = process::run(chaos, UPGRADE_TIME, output)?;
    if let Some(line) = ended.output.lines().find(|line| line.contains(NOTICED)).filter(|_| !ended.passed) {
        println!("  {line}");
        return Ok(Done::Passed);
    }
    let what = format!("The upgrade didn't fail because of {PLANTED}.");
    Err(Failure::new(what, format!("Its output is in {}.", output.display())))
}
