//! Runs the jobs of all suites from one queue. A job is one Rust test, or one script.

use super::processor_time;
use crate::steps::seconds;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// Tells a job its own ports, as `FIRST..END`. Another job must not take the ports of a node that is restarting.
const PORTS_VARIABLE: &str = "QUORATE_TEST_PORTS";
/// The ports of all workers lie below those that `quorate dev` chooses by itself.
const FIRST_PORT: usize = 10_000;
const PORTS_PER_WORKER: usize = 800;
/// More workers would wait for the disk, and exceed that range of ports.
const PROCESSORS_MAX: usize = 4;

/// A job is ended after this time. It only detects hangs, so it is generous.
const JOB_TIMEOUT: &str = "40m";

/// How a job shares the machine with others.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sharing {
    /// It mostly waits, so two run for each processor.
    Parallel,
    /// It runs at the lowest priority: it needs much processor time, and no delay can fail it.
    Background,
    /// It loads a cluster heavily. One such job runs at a time.
    HeavyLoad,
    /// It lets `quorate dev` choose ports. One such job runs at a time.
    DevPorts,
    /// It lets `quorate dev` choose ports in a network namespace of its own, so it runs beside any job.
    OwnNetwork,
}

pub(super) struct Job {
    pub(super) suite: &'static str,
    /// The filter that selects the job within its suite. Empty for a whole script.
    pub(super) name: String,
    pub(super) command: Command,
    pub(super) sharing: Sharing,
}

/// A job that has ended.
pub(super) struct Outcome {
    pub(super) job: Job,
    pub(super) passed: bool,
    pub(super) time: Duration,
    /// Includes all processes that the job has started.
    pub(super) processor_time: Duration,
    pub(super) output: String,
}

struct Queue {
    waiting: Vec<Job>,
    /// The running jobs that allow no other of their kind.
    running: Vec<Sharing>,
}

/// Runs all jobs, also after a failure. The output of each is kept in a file below `outputs`. The words of
/// `wrapper` go before each command.
pub(super) fn run(jobs: Vec<Job>, outputs: &Path, wrapper: &[String]) -> Vec<Outcome> {
    let processors = thread::available_parallelism().map_or(1, usize::from).min(PROCESSORS_MAX);
    let queue = Mutex::new(Queue { waiting: jobs, running: Vec::new() });
    let changed = Condvar::new();
    let work = |worker: usize| {
        let is_own = |job: &Job| (job.sharing == Sharing::Background) == (worker < processors);
        let mut outcomes = Vec::new();
        let mut state = queue.lock().unwrap_or_else(PoisonError::into_inner);
        while state.waiting.iter().any(is_own) {
            let Some(next) = state.waiting.iter().position(|job| is_own(job) && !state.running.contains(&job.sharing))
            else {
                state = changed.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            let job = state.waiting.remove(next);
            let sharing = job.sharing;
            state.running.extend(matches!(sharing, Sharing::HeavyLoad | Sharing::DevPorts).then_some(sharing));
            drop(state);
            outcomes.push(job.run(worker, outputs, wrapper));
            state = queue.lock().unwrap_or_else(PoisonError::into_inner);
            state.running.retain(|other| *other != sharing);
            changed.notify_all();
        }
        outcomes
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..3 * processors).map(|worker| scope.spawn(move || work(worker))).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a worker doesn't panic")).collect()
    })
}

impl Job {
    fn run(self, worker: usize, outputs: &Path, wrapper: &[String]) -> Outcome {
        let started = Instant::now();
        let (passed, output) =
            self.execute(worker, outputs, wrapper).unwrap_or_else(|error| (false, error.to_string()));
        let time = started.elapsed();
        println!("  {:<6} {:>11}  {} {}", if passed { "ok" } else { "FAILED" }, seconds(time), self.suite, self.name);
        Outcome { job: self, passed, time, processor_time: processor_time::reported_in(&output), output }
    }

    /// Returns whether the job has passed, and its output. A pipe would stay open as long as a leaked node runs.
    fn execute(&self, worker: usize, outputs: &Path, wrapper: &[String]) -> io::Result<(bool, String)> {
        fs::create_dir_all(outputs)?;
        let name = self.name.replace(|it: char| !it.is_ascii_alphanumeric(), "_");
        let path = outputs.join(format!("{}-{name:.200}.txt", self.suite));
        let file = File::create(&path)?;
        let first_port = FIRST_PORT + worker * PORTS_PER_WORKER;
        let mut command = Command::new("nice");
        command.arg(if self.sharing == Sharing::Background { "-n19" } else { "-n0" });
        command.args(wrapper).args(["timeout", "--foreground", "--verbose", "--kill-after=10", JOB_TIMEOUT]);
        command.arg(self.command.get_program()).args(self.command.get_args());
        for (name, value) in self.command.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command.env(PORTS_VARIABLE, format!("{first_port}..{}", first_port + PORTS_PER_WORKER));
        command.current_dir(self.command.get_current_dir().unwrap_or(Path::new(".")));
        let status = command.stdin(Stdio::null()).stderr(file.try_clone()?).stdout(file).status()?;
        Ok((status.success(), format!("{}{status}", String::from_utf8_lossy(&fs::read(&path)?))))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Runs shell scripts as the jobs of a suite, in a directory of their own.
    pub(crate) fn run_scripts(suite: &'static str, sharing: Sharing, scripts: &[&str]) -> Vec<Outcome> {
        let directory = std::env::temp_dir().join(format!("xtask-{suite}-{}", std::process::id()));
        let job = |(number, script): (usize, &&str)| {
            let mut command = Command::new("sh");
            command.args(["-c", script]).current_dir(&directory);
            Job { suite, name: format!("test {number}"), command, sharing }
        };
        let outcomes = run(scripts.iter().enumerate().map(job).collect(), &directory, &[]);
        fs::remove_dir_all(directory).expect("the outputs");
        outcomes
    }

    #[test]
    fn jobs_with_heavy_load_never_overlap() {
        let outcomes = run_scripts("heavy", Sharing::HeavyLoad, &["mkdir lock && sleep 0.05 && rmdir lock"; 4]);
        assert_eq!(Vec::from_iter(outcomes.iter().map(|it| it.passed)), [true; 4]);
    }

    #[test]
    fn parallel_jobs_overlap_and_have_different_ports() {
        let scripts =
            ["mkfifo pipe; echo $QUORATE_TEST_PORTS > pipe", "mkfifo pipe; test $(cat pipe) != $QUORATE_TEST_PORTS"];
        assert_eq!(
            Vec::from_iter(run_scripts("both", Sharing::Parallel, &scripts).iter().map(|it| it.passed)),
            [true; 2]
        );
    }
}
