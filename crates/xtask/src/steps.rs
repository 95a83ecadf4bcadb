//! Runs, numbers and times the steps of a task.

use std::fmt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// An error message, and advice on how to fix it.
#[derive(Debug)]
pub(crate) struct Failure {
    what: String,
    advice: String,
}

impl Failure {
    pub(crate) fn new(what: impl Into<String>, advice: impl Into<String>) -> Failure {
        Failure { what: what.into(), advice: advice.into() }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.what, self.advice)
    }
}

/// How a check ended that did not fail.
pub(crate) enum Done {
    Passed,
    /// Not run; the reason is shown.
    Skipped(String),
}

/// The steps of one task.
pub(crate) struct Steps {
    total: usize,
    begun: usize,
    started: Instant,
    failures: Vec<String>,
}

impl Steps {
    pub(crate) fn new(total: usize) -> Steps {
        Steps { total, begun: 0, started: Instant::now(), failures: Vec::new() }
    }

    /// Runs a step that the following ones need: its failure ends the task.
    pub(crate) fn run(&mut self, name: &str, step: impl FnOnce() -> Result<Done, Failure>) -> Result<(), Failure> {
        self.timed(name, step)
    }

    /// Runs an independent step. After a failure the task continues, so that one run shows all findings.
    pub(crate) fn check(&mut self, name: &str, step: impl FnOnce() -> Result<Done, Failure>) {
        if let Err(failure) = self.timed(name, step) {
            eprintln!("{failure}");
            self.failures.push(name.to_owned());
        }
    }

    /// Prints the total time, and fails if a check failed.
    pub(crate) fn finish(self, task: &str, advice: &str) -> Result<(), Failure> {
        debug_assert_eq!(self.begun, self.total, "the task announces as many steps as it takes");
        let elapsed = seconds(self.started.elapsed());
        if self.failures.is_empty() {
            println!("\n{task}: all good after {elapsed}");
            return Ok(());
        }
        Err(Failure::new(format!("{task} failed after {elapsed}: {}.", self.failures.join(", ")), advice))
    }

    fn timed(&mut self, name: &str, step: impl FnOnce() -> Result<Done, Failure>) -> Result<(), Failure> {
        self.begun += 1;
        let position = format!("[{}/{}]", self.begun, self.total);
        println!("\n{position} {name}");
        let started = Instant::now();
        let outcome = step();
        let elapsed = seconds(started.elapsed());
        match outcome {
            Ok(Done::Passed) => println!("{position} {name}: done in {elapsed}"),
            Ok(Done::Skipped(reason)) => println!("{position} {name}: skipped: {reason}"),
            Err(failure) => {
                println!("{position} {name}: FAILED after {elapsed}");
                return Err(failure);
            }
        }
        Ok(())
    }
}

/// Runs a command with its output shown. `advice` completes the failure.
pub(crate) fn run(command: &mut Command, advice: &str) -> Result<Done, Failure> {
    let shown = shown(command);
    println!("  $ {shown}");
    match command.status() {
        Ok(status) if status.success() => Ok(Done::Passed),
        Ok(status) => Err(Failure::new(format!("`{shown}` failed ({status})."), advice)),
        Err(error) => Err(Failure::new(format!("`{shown}` could not be started: {error}."), advice)),
    }
}

/// Runs a command, and returns its standard output.
pub(crate) fn output(command: &mut Command) -> Result<String, Failure> {
    let program = command.get_program().to_string_lossy().into_owned();
    match command.stderr(Stdio::inherit()).output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => Err(Failure::new(format!("{program} failed ({}).", output.status), "Read the error above.")),
        Err(error) => Err(Failure::new(format!("{program} could not be started: {error}."), "Check the toolchain.")),
    }
}

/// The command as a person would type it.
pub(crate) fn shown(command: &Command) -> String {
    let mut words = vec![command.get_program().to_string_lossy().into_owned()];
    words.extend(command.get_args().map(|argument| argument.to_string_lossy().into_owned()));
    // Shortens cargo's absolute path.
    if words[0].ends_with("/cargo") {
        words[0] = "cargo".to_owned();
    }
    words.join(" ")
}

/// Formats a duration, such as `1.2 s` or `1 min 1 s`.
pub(crate) fn seconds(duration: Duration) -> String {
    let tenths = duration.as_millis() / 100;
    let minutes = tenths / 600;
    let tenths = tenths % 600;
    match minutes {
        0 => format!("{}.{} s", tenths / 10, tenths % 10),
        _ => format!("{minutes} min {} s", tenths / 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_in_seconds_and_minutes() {
        assert_eq!(seconds(Duration::from_millis(1_249)), "1.2 s");
        assert_eq!(seconds(Duration::from_millis(59_999)), "59.9 s");
        assert_eq!(seconds(Duration::from_secs(61)), "1 min 1 s");
    }

    #[test]
    fn a_failed_check_lets_the_others_run_and_fails_the_task() {
        let mut steps = Steps::new(2);
        steps.check("first", || Err(Failure::new("It broke.", "Fix it.")));
        let mut second_ran = false;
        steps.check("second", || {
            second_ran = true;
            Ok(Done::Passed)
        });
        let failure = steps.finish("verify", "Run `cargo xtask fix`.").expect_err("one check failed");
        assert!(second_ran);
        assert!(failure.to_string().contains("first"), "{failure}");
        assert!(failure.to_string().ends_with("Run `cargo xtask fix`."), "{failure}");
    }
}
