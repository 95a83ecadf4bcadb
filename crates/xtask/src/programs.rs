//! Builds the test programs and runs them in parallel.

use crate::setup::{Variable, Workspace};
use crate::steps::{Done, Failure, seconds, shown};
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::iter::from_fn;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Instant;

/// This program runs at low priority. It needs minutes of CPU time, but has a simulated clock, so delays cannot fail
/// it.
pub(crate) const SIMULATION: &str = "simulation";

/// The slowest programs start first, so that they do not run alone at the end.
const LONGEST: [&str; 2] = ["cli", "chaos"];

/// Number of programs that run at once: the simulation, and two that mostly wait for real clusters.
const WORKERS: usize = 3;

/// A test program that cargo has built.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TestProgram {
    /// The name of its target.
    pub(crate) name: String,
    pub(crate) executable: PathBuf,
    /// The directory of its package, in which it runs.
    package: PathBuf,
}

/// Runs `cargo test --no-run` with `arguments`, and returns the programs that it built.
pub(crate) fn build(workspace: &Workspace, arguments: &[&str], advice: &str) -> Result<Vec<TestProgram>, Failure> {
    let mut command = workspace.cargo(&["test", "--no-run", "--message-format", "json-render-diagnostics"]);
    command.args(arguments);
    println!("  $ {}", shown(&command));
    let built = command.stderr(Stdio::inherit()).output();
    let built = built.map_err(|error| Failure::new(format!("cargo could not be started: {error}."), ""))?;
    if built.status.success() {
        return Ok(parse_programs(&String::from_utf8_lossy(&built.stdout)));
    }
    Err(Failure::new("The tests were not built.", advice))
}

/// Extracts the test programs from cargo's JSON messages.
fn parse_programs(messages: &str) -> Vec<TestProgram> {
    let program = |line: &str| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        let is_test = message.get("profile")?.get("test")?.as_bool()?;
        let executable = PathBuf::from(message.get("executable")?.as_str()?);
        let target = message.get("target")?;
        let name = target.get("name")?.as_str()?.to_owned();
        let is_test = is_test && target.get("kind")?.as_array()?.iter().all(|kind| kind != "bench");
        let package = Path::new(message.get("manifest_path")?.as_str()?).parent()?.to_owned();
        is_test.then_some(TestProgram { name, executable, package })
    };
    messages.lines().filter_map(program).collect()
}

/// Runs test programs beside one another, and reports every failure at the end. Their output is kept in `outputs`.
pub(crate) fn run(programs: &[TestProgram], variables: &[Variable], outputs: &Path) -> Result<Done, Failure> {
    fs::create_dir_all(outputs)
        .map_err(|error| Failure::new(format!("{} can't be made: {error}.", outputs.display()), ""))?;
    let (mut ordered, mut others): (VecDeque<_>, VecDeque<_>) =
        programs.iter().partition(|program| program.name == SIMULATION);
    others.make_contiguous().sort_by_key(|program| !LONGEST.contains(&program.name.as_str()));
    ordered.append(&mut others);
    let waiting = Mutex::new(ordered);
    let next = || waiting.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
    let worker =
        || from_fn(next).filter_map(|program| run_one(program, variables, outputs).err()).collect::<Vec<String>>();
    let mut failed: Vec<String> = thread::scope(|scope| {
        let workers: Vec<_> = (0..WORKERS).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("it never panics")).collect()
    });
    if failed.is_empty() {
        return Ok(Done::Passed);
    }
    failed.sort_unstable();
    let advice = "Look for the first `panicked at` above; repeat one test with `cargo test --package PACKAGE NAME`.";
    Err(Failure::new(format!("Tests failed in {}.", failed.join(", ")), advice))
}

/// Runs a program, and prints its output at the end, so that the outputs of parallel programs do not interleave.
fn run_one(program: &TestProgram, variables: &[Variable], outputs: &Path) -> Result<(), String> {
    let (started, TestProgram { name, executable, package }) = (Instant::now(), program);
    println!("  {name} begins: {}", executable.display());
    let failed = |error: io::Error| format!("{name} ({error})");
    let path = outputs.join(executable.file_name().unwrap_or_default()).with_extension("txt");
    let output = File::create(&path).map_err(failed)?;
    let mut command = Command::new("nice");
    command.arg(if name == SIMULATION { "-n19" } else { "-n0" }).arg(executable);
    command.current_dir(package).env("CARGO_MANIFEST_DIR", package).envs(variables.iter().cloned());
    command.stdin(Stdio::null()).stderr(output.try_clone().map_err(failed)?).stdout(output);
    let passed = command.status().map_err(failed)?.success();
    let text = fs::read(&path).map_err(failed)?;
    println!("\n  {name} ended after {}\n{}", seconds(started.elapsed()), String::from_utf8_lossy(&text));
    if passed { Ok(()) } else { Err(name.clone()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_programs_are_found_among_cargos_messages() {
        let messages = concat!(
            r#"{"target":{"name":"serde","kind":["lib"]},"manifest_path":"/s/Cargo.toml","profile":{"test":false},"executable":null}"#,
            "\n",
            r#"{"target":{"name":"quorate","kind":["bin"]},"manifest_path":"/c/Cargo.toml","profile":{"test":false},"executable":"/t/quorate"}"#,
            "\n",
            r#"{"target":{"name":"crash","kind":["test"]},"manifest_path":"/c/Cargo.toml","profile":{"test":true},"executable":"/t/crash-1"}"#,
            "\n",
            r#"{"target":{"name":"engine","kind":["bench"]},"manifest_path":"/b/Cargo.toml","profile":{"test":true},"executable":"/t/engine"}"#,
            "\n",
            r#"{"reason":"build-finished","success":true}"#,
        );
        let crash = TestProgram { name: "crash".into(), executable: "/t/crash-1".into(), package: "/c".into() };
        assert_eq!(parse_programs(messages), [crash]);
    }

    #[test]
    fn a_failed_program_fails_the_run_without_stopping_the_others() {
        let outputs = std::env::temp_dir().join(format!("xtask-programs-{}", std::process::id()));
        let program = |name: &str, executable: &str| TestProgram {
            name: name.to_owned(),
            executable: executable.into(),
            package: "/".into(),
        };
        let run =
            |programs: &[TestProgram]| run(programs, &[], &outputs).map(|_| ()).map_err(|failure| failure.to_string());
        assert_eq!(run(&[program(SIMULATION, "/bin/true"), program("a", "/bin/true")]), Ok(()));
        let failed = run(&[program(SIMULATION, "/bin/false"), program("a", "/bin/false"), program("b", "/bin/true")]);
        let failed = failed.expect_err("two programs fail");
        assert!(failed.starts_with("Tests failed in a, simulation."), "{failed}");
        fs::remove_dir_all(outputs).expect("the outputs");
    }
}
