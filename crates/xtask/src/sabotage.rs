//! `cargo xtask sabotage`: plants one bug at a time, and expects its test to fail in time and for the right reason. The
//! test must also pass without the bug.
//!
//! - [`table`]: which test catches which bug
//! - [`bugs`]: the list of bugs in `quorate-types`, read from its source
//! - [`process`]: a test as a process with a time limit

use crate::features::BUILD_LIKE_TESTS;
use crate::steps::{Done, Failure, Steps, run};
use crate::tasks::BUILD_ADVICE;
use crate::tidy;
use crate::workspace::Workspace;
use crate::{jepsen, programs, rocksdb};
use bugs::Bug;
use clap::Args;
use process::Ended;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use table::{Detector, Row};

pub(crate) mod bugs;
pub(crate) mod process;
pub(crate) mod table;

/// Names the bug that is planted in a process.
pub(crate) const VARIABLE: &str = "QUORATE_SABOTAGE";

/// Cargo's arguments for tests with planted bugs. Without `--workspace`, half of the dependencies would be compiled
/// again.
const FEATURE: [&str; 4] = ["--locked", "--workspace", "--features", "quorate-jepsen/sabotage"];

/// The options with which the reference model runs each seed.
const REFERENCE_OPTIONS: [&str; 3] = ["--sequences", "10", "--no-shrinking"];

/// Builds a binary with the planted bugs, and moves it to `sabotage/NAME-sabotaged` in the target directory, so that
/// it is never mistaken for the normal one. The next normal build restores that one.
pub(crate) fn build_binary(workspace: &Workspace, package: &str, name: &str) -> Result<PathBuf, Failure> {
    let mut build = workspace.cargo(&BUILD_LIKE_TESTS);
    run(build.args(["--features", &format!("{package}/sabotage"), "--bin", name]), BUILD_ADVICE)?;
    let built = workspace.built("debug", name);
    let directory = workspace.built("sabotage", "");
    let program = directory.join(format!("{name}-sabotaged"));
    // Copied, because `built` is a hard link to a file that cargo keeps.
    let moved =
        fs::create_dir_all(&directory).and_then(|()| fs::copy(&built, &program)).and_then(|_| fs::remove_file(&built));
    moved.map_err(|error| Failure::new(format!("{}: {error}.", program.display()), "Check the free space there."))?;
    Ok(program)
}

#[derive(Args)]
pub(crate) struct Sabotage {
    /// Only this bug, by its name in the table; may be given several times
    #[arg(long, value_name = "BUG")]
    only: Vec<String>,
}

impl Sabotage {
    pub(crate) fn run(&self) -> Result<(), Failure> {
        let mut workspace = Workspace::find()?;
        let bugs = bugs::read(&workspace.root)?;
        let rows = self.rows()?;
        let mut steps = Steps::new(2 + rows.len());
        steps.run("RocksDB", || rocksdb::provide(&mut workspace))?;
        let mut sabotaged_build = SabotageBuild::new(&workspace)?;
        steps.run("build with planted bugs", || sabotaged_build.build(&workspace))?;
        let mut lines = Vec::new();
        for row in rows {
            steps.check(&format!("{}: {}", row.bug, row.detector), || {
                let Some(caught) = sabotaged_build.row(row)? else {
                    return Ok(Done::Skipped("its test can't run on this machine; it may need root".to_owned()));
                };
                println!("  caught by `{}` after {:.1} s{}", row.caught_by, caught.took.as_secs_f64(), caught.seed());
                lines.push(line(row, &caught, &bugs));
                Ok(Done::Passed)
            });
        }
        print_table(&lines);
        steps.finish("sabotage", "A bug that isn't caught is a hole in the tests: strengthen the one that is named.")
    }

    fn rows(&self) -> Result<Vec<&'static Row>, Failure> {
        if let Some(unknown) = self.only.iter().find(|name| table::rows().all(|row| row.bug != **name)) {
            let known: Vec<&str> = table::rows().map(|row| row.bug).collect();
            return Err(Failure::new(
                format!("There is no bug {unknown}."),
                format!("Known are {}.", known.join(", ")),
            ));
        }
        Ok(table::rows().filter(|row| self.only.is_empty() || self.only.iter().any(|name| name == row.bug)).collect())
    }
}

/// A bug that was caught.
struct Caught {
    took: Duration,
    seed: Option<u64>,
}

impl Caught {
    fn seed(&self) -> String {
        self.seed.map_or_else(String::new, |seed| format!(", seed {seed}"))
    }
}

/// The programs that were built with planted bugs.
struct SabotageBuild {
    /// Where the output of every process is kept.
    outputs: PathBuf,
    simulation: PathBuf,
    /// The directory of the reference model's saved sequences.
    sequences: PathBuf,
    /// Test programs, by the name of their target.
    tests: BTreeMap<String, PathBuf>,
    /// How each test ends without a bug.
    controls: BTreeMap<(&'static str, &'static str), Ended>,
}

impl SabotageBuild {
    fn new(workspace: &Workspace) -> Result<SabotageBuild, Failure> {
        let outputs = workspace.built("sabotage", "");
        fs::create_dir_all(&outputs)
            .map_err(|error| Failure::new(format!("{} could not be made: {error}.", outputs.display()), ""))?;
        let sequences = workspace.root.join("jepsen-like-tests/sequences/saved");
        Ok(SabotageBuild {
            outputs,
            sequences,
            simulation: PathBuf::new(),
            tests: BTreeMap::new(),
            controls: BTreeMap::new(),
        })
    }

    fn build(&mut self, workspace: &Workspace) -> Result<Done, Failure> {
        let mut arguments = vec!["--lib"];
        arguments.extend(FEATURE);
        let mut targets: Vec<&str> = table::rows().filter_map(|row| row.detector.integration_test()).collect();
        targets.sort_unstable();
        targets.dedup();
        arguments.extend(targets.iter().flat_map(|target| ["--test", target]));
        let built = programs::build(workspace, &arguments, BUILD_ADVICE)?;
        self.tests = built.into_iter().map(|program| (program.name, program.executable)).collect();
        self.simulation = build_binary(workspace, "quorate-jepsen", jepsen::HARNESS)?;
        Ok(Done::Passed)
    }

    /// Returns `None` if the row's test skips itself on this machine.
    fn row(&mut self, row: &Row) -> Result<Option<Caught>, Failure> {
        match row.detector {
            Detector::Test { target, test, .. } => self.test(row, target, test),
            Detector::Simulation { seeds, options } => self.simulate(row, "sim", seeds, options).map(Some),
            Detector::Reference { seeds } => self.simulate(row, "reference", seeds, &REFERENCE_OPTIONS).map(Some),
            Detector::Saved { sequence } => self.replay(row, sequence).map(Some),
        }
    }

    fn test(&mut self, row: &Row, target: &'static str, test: &'static str) -> Result<Option<Caught>, Failure> {
        let missing = || {
            Failure::new(format!("There is no test program {target}."), "Look at crates/xtask/src/sabotage/table.rs.")
        };
        let program = self.tests.get(target).ok_or_else(missing)?.clone();
        let run = |bug: Option<&str>, outputs: &Path| {
            let mut command = Command::new(&program);
            // Runs outside the repository, because proptest would write its regression files beside the sources.
            command.args([test, "--exact", "--test-threads=1", "--nocapture"]).current_dir(outputs);
            ended(&mut command, bug, row.limit(), &outputs.join(format!("{target}-{}.txt", bug.unwrap_or("honest"))))
        };
        if !self.controls.contains_key(&(target, test)) {
            self.controls.insert((target, test), run(None, &self.outputs).and_then(in_time)?);
        }
        let control = &self.controls[&(target, test)];
        // A misspelled test name runs no test, and still exits with 0.
        if !(control.passed && control.output.contains("1 passed")) {
            let kept = self.outputs.display();
            return Err(Failure::new(format!("{test} fails without any bug."), format!("Its output is in {kept}.")));
        }
        if control.output.contains("skipped: ") {
            return Ok(None);
        }
        let sabotaged = run(Some(row.bug), &self.outputs)?;
        match judge(&sabotaged, row) {
            Outcome::Caught => Ok(Some(Caught { took: sabotaged.took, seed: None })),
            other => Err(other.survived(row, &self.outputs)),
        }
    }

    /// Replays a saved sequence, which must fail with the bug and pass without it.
    fn replay(&self, row: &Row, sequence: &str) -> Result<Caught, Failure> {
        let run = |bug: Option<&str>| {
            let mut command = Command::new(&self.simulation);
            command.args(["reference", "--replay"]).arg(self.sequences.join(format!("{sequence}.txt")));
            let output = self.outputs.join(format!("{sequence}-{}.txt", bug.unwrap_or("honest")));
            ended(&mut command, bug, row.limit(), &output)
        };
        if !run(None).and_then(in_time)?.passed {
            return Err(Failure::new(format!("{sequence} fails without any bug."), "That is a bug of its own."));
        }

        let sabotaged = run(Some(row.bug))?;
        match judge(&sabotaged, row) {
            Outcome::Caught => Ok(Caught { took: sabotaged.took, seed: None }),
            other => Err(other.survived(row, &self.outputs)),
        }
    }

    /// Tries seeds in order until one catches the bug; that one must pass without it.
    fn simulate(&self, row: &Row, subcommand: &str, seeds: &[u64], options: &[&str]) -> Result<Caught, Failure> {
        let run = |seed: u64, bug: Option<&str>| {
            let mut command = Command::new(&self.simulation);
            command.args([subcommand, "--seed", &seed.to_string()]).args(options);
            let output = format!("sim-{}-{seed}.txt", bug.map_or_else(|| format!("honest-{}", row.bug), str::to_owned));
            ended(&mut command, bug, row.limit(), &self.outputs.join(output))
        };
        let mut took = Duration::ZERO;
        let mut last = Outcome::Passed;
        for seed in seeds {
            let sabotaged = run(*seed, Some(row.bug))?;
            took += sabotaged.took;
            last = judge(&sabotaged, row);
            if matches!(last, Outcome::Caught) {
                if run(*seed, None).and_then(in_time)?.passed {
                    return Ok(Caught { took, seed: Some(*seed) });
                }
                return Err(Failure::new(format!("Seed {seed} fails without any bug."), "That is a bug of its own."));
            }
            println!("  seed {seed}: {}", last.described());
        }
        Err(last.survived(row, &self.outputs))
    }
}

fn ended(command: &mut Command, bug: Option<&str>, limit: Duration, output: &Path) -> Result<Ended, Failure> {
    match bug {
        Some(bug) => command.env(VARIABLE, bug),
        None => command.env_remove(VARIABLE),
    };
    process::run(command, limit, output)
}

/// Reports the timeout of a run without a bug as such, and not as a failed check.
fn in_time(control: Ended) -> Result<Ended, Failure> {
    if control.out_of_time {
        let what = format!("The run without any bug timed out after {} s.", control.took.as_secs());
        return Err(Failure::new(what, "Repeat it with `--only` on an idle machine."));
    }
    Ok(control)
}

/// The outcome of a run with a planted bug.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Caught,
    Passed,
    /// The test failed without the expected output.
    ForAnotherReason,
    OutOfTime,
}

fn judge(ended: &Ended, row: &Row) -> Outcome {
    if ended.out_of_time {
        // A timeout does not count as caught, because a slow machine causes one too.
        return Outcome::OutOfTime;
    }
    match (ended.passed, ended.output.contains(row.caught_by)) {
        (true, _) => Outcome::Passed,
        (false, true) => Outcome::Caught,
        (false, false) => Outcome::ForAnotherReason,
    }
}

impl Outcome {
    fn described(&self) -> &'static str {
        match self {
            Outcome::Caught => "caught",
            Outcome::Passed => "passed in spite of the bug",
            Outcome::ForAnotherReason => "failed for another reason",
            Outcome::OutOfTime => "not done in time",
        }
    }

    fn survived(&self, row: &Row, outputs: &Path) -> Failure {
        let what = format!("{} survives: the last run {}.", row.bug, self.described());
        Failure::new(what, format!("`{}` was expected; the output is in {}.", row.caught_by, outputs.display()))
    }
}

/// A line of the table, as in docs/internals/testing.md.
fn line(row: &Row, caught: &Caught, bugs: &[Bug]) -> String {
    let bug = bugs.iter().find(|bug| bug.name == row.bug);
    let (what, places) = bug.map_or_else(Default::default, |bug| (bug.sentence.clone(), bug.places.join(", ")));
    let property = row.caught_by.trim_end_matches(':');
    format!(
        "| `{}` | {what} | {places} | {} | {property} | {:.1} s{} |",
        row.bug,
        row.detector,
        caught.took.as_secs_f64(),
        caught.seed()
    )
}

fn print_table(lines: &[String]) {
    println!("\n| bug | what is broken | planted in | tier and test | caught by | after |\n|---|---|---|---|---|---|");
    lines.iter().for_each(|line| println!("{line}"));
}

/// Checks that every bug is planted somewhere and has a row in the table, and that every row names a bug.
pub(crate) fn check(root: &Path) -> Result<Done, Failure> {
    let rows: Vec<&str> = table::rows().map(|row| row.bug).collect();
    tidy::conclude(
        &bugs::complaints(&bugs::read(root)?, &rows),
        "Plant the bug where it belongs, and name what catches it in crates/xtask/src/sabotage/table.rs.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sabotage_bug_has_an_injection_site_and_a_test() {
        // Not `CARGO_MANIFEST_DIR`, which may be that of another clone that shares the target directory.
        assert!(check(Path::new("../..")).is_ok());
    }

    fn ended(passed: bool, out_of_time: bool, output: &str) -> Ended {
        Ended { passed, out_of_time, output: output.to_owned(), took: Duration::ZERO }
    }

    #[test]
    fn a_timeout_without_a_bug_is_told_from_a_failed_check() {
        assert!(in_time(ended(false, true, "")).is_err());
        assert!(in_time(ended(false, false, "")).is_ok());
    }

    #[test]
    fn a_bug_is_caught_only_with_the_expected_output() {
        let row = table::rows().next().expect("a row");
        let named = format!("panicked: {}", row.caught_by);
        assert_eq!(judge(&ended(false, false, &named), row), Outcome::Caught);
        assert_eq!(judge(&ended(true, false, &named), row), Outcome::Passed);
        assert_eq!(judge(&ended(false, false, "Address already in use"), row), Outcome::ForAnotherReason);
        assert_eq!(judge(&ended(false, true, &named), row), Outcome::OutOfTime);
    }
}
