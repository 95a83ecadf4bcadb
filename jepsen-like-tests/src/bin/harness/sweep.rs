//! `harness sweep`: runs many seeds of the simulation in parallel, one process each. Prints their coverage, and shrinks
//! the fault schedule of each failing seed.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use parking_lot::Mutex;
use quorate_jepsen::report::Report;
use quorate_jepsen::shrink;

/// Runs many seeds of the simulation, and shrinks those that fail.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Seeds to run.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed; the others are consecutive.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Starts no new seed after this many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// Seeds at a time [default: as many as there are processors]
    #[arg(long)]
    jobs: Option<usize>,
    /// Runs one in this many seeds twice, and requires equal traces; 0: none.
    #[arg(long, default_value_t = 20)]
    twice_one_in: u64,
    /// Reports failures without shrinking them.
    #[arg(long)]
    no_shrinking: bool,
    /// Passed on to `sim`, such as `--seconds 120 --workload log`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    rest: Vec<String>,
}

/// The totals of a sweep so far.
#[derive(Default)]
struct Totals {
    report: Report,
    passed: u64,
    twice: u64,
    unknown: Vec<u64>,
    failed: Vec<u64>,
}

/// The output of one seed's process.
struct Run {
    output: String,
}

impl Run {
    fn line(&self, name: &str) -> Option<&str> {
        self.output.lines().find_map(|line| line.strip_prefix(name))
    }

    fn verdict(&self) -> &str {
        // A process that ended without a verdict has panicked: a node or the simulation has a bug.
        self.line("verdict: ").unwrap_or("fail")
    }

    fn report(&self) -> Option<Report> {
        serde_json::from_str(self.line("report: ")?).ok()
    }
}

impl Totals {
    fn seeds(&self) -> u64 {
        self.passed + (self.unknown.len() + self.failed.len()) as u64
    }
}

impl Arguments {
    /// Returns whether at least one seed ran, and all passed.
    pub(crate) fn run(&self) -> io::Result<bool> {
        let began = Instant::now();
        let until = self.minutes.map(|minutes| began + Duration::from_secs(60 * minutes));
        let jobs = self.jobs.map_or_else(thread::available_parallelism, |jobs| Ok(jobs.try_into().unwrap_or(ONE)))?;
        let next = AtomicU64::new(0);
        let sum = Mutex::new(Totals::default());
        thread::scope(|scope| {
            let workers: Vec<_> =
                (0..jobs.get()).map(|_| scope.spawn(|| self.work(&next, began, until, &sum))).collect();
            workers.into_iter().try_for_each(|worker| match worker.join() {
                Ok(outcome) => outcome,
                Err(_) => Err(io::Error::other("a worker of the sweep panicked")),
            })
        })?;
        let sum = sum.into_inner();
        self.report_results(&sum, began.elapsed())?;
        Ok(sum.failed.is_empty() && sum.unknown.is_empty() && sum.passed > 0)
    }

    fn work(&self, next: &AtomicU64, began: Instant, until: Option<Instant>, sum: &Mutex<Totals>) -> io::Result<()> {
        loop {
            let position = next.fetch_add(1, Ordering::Relaxed);
            if position >= self.seeds || until.is_some_and(|until| Instant::now() >= until) {
                return Ok(());
            }
            self.judge(self.seed.wrapping_add(position), position, sum)?;
            // Prints interim totals, in case a long sweep is interrupted.
            let sum = sum.lock();
            if sum.seeds().is_multiple_of(REPORT_EVERY) {
                self.report_results(&sum, began.elapsed())?;
            }
        }
    }

    fn judge(&self, seed: u64, position: u64, sum: &Mutex<Totals>) -> io::Result<()> {
        let run = self.simulate(seed, &BTreeSet::new())?;
        let mut verdict = run.verdict().to_owned();
        let twice = self.twice_one_in > 0 && position.is_multiple_of(self.twice_one_in);
        if twice && verdict == "pass" {
            let again = self.simulate(seed, &BTreeSet::new())?;
            // HTTP/2 connections forget reset streams after a second of real time, which the simulation cannot control
            // (docs/design/builds.md). On an overloaded machine that can change one run, so a third run decides.
            if run.line("trace: ") != again.line("trace: ") && again.line("trace: ") != self.trace(seed)?.as_deref() {
                "fail: two runs of this seed differ, and a third".clone_into(&mut verdict);
            }
        }

        {
            let mut sum = sum.lock();
            sum.twice += u64::from(twice);
            if let Some(report) = run.report() {
                sum.report.add(&report);
            }
            match verdict.as_str() {
                "pass" => sum.passed += 1,
                "unknown" => sum.unknown.push(seed),
                _ => sum.failed.push(seed),
            }
        }

        if verdict != "pass" {
            let mut out = io::stdout().lock();
            writeln!(out, "seed {seed}: {verdict}")?;
            out.write_all(run.output.as_bytes())?;
        }
        if verdict == "fail" && !self.no_shrinking {
            self.shrink(seed, &run)?;
        }
        Ok(())
    }

    fn trace(&self, seed: u64) -> io::Result<Option<String>> {
        Ok(self.simulate(seed, &BTreeSet::new())?.line("trace: ").map(str::to_owned))
    }

    /// Finds a minimal set of faults with which this seed still fails.
    fn shrink(&self, seed: u64, run: &Run) -> io::Result<()> {
        let happened: Option<BTreeSet<u32>> = run.report().map(|report| report.schedule.keys().copied().collect());
        let Some(happened) = happened else {
            return writeln!(io::stdout(), "seed {seed} ended before it could report: it can't be shrunk");
        };
        let mut failed = Ok(());
        let needed = shrink::minimal(&happened, |kept| {
            let skipped = happened.difference(kept).copied().collect();
            match self.simulate(seed, &skipped) {
                Ok(run) => run.verdict() == "fail",
                Err(error) => {
                    failed = Err(error);
                    false
                }
            }
        });
        failed?;
        let skipped: BTreeSet<u32> = happened.difference(&needed).copied().collect();
        let run = self.simulate(seed, &skipped)?;
        let schedule = run.report().map(|report| report.schedule).unwrap_or_default();
        let mut out = io::stdout().lock();
        writeln!(out, "seed {seed} needs {} of {} faults to fail:", needed.len(), happened.len())?;
        for (number, fault) in &schedule {
            writeln!(out, "  {number}: {fault}")?;
        }
        writeln!(out, "replay: {}", run.line("replay: ").unwrap_or("the run said nothing"))
    }

    fn simulate(&self, seed: u64, skipped: &BTreeSet<u32>) -> io::Result<Run> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["sim", "--json", "--seed"]).arg(seed.to_string()).args(&self.rest);
        if !skipped.is_empty() {
            let numbers: Vec<String> = skipped.iter().map(u32::to_string).collect();
            command.arg("--skip").arg(numbers.join(","));
        }
        let output = command.output()?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(Run { output: text(&output.stdout) + &text(&output.stderr) })
    }

    fn report_results(&self, sum: &Totals, took: Duration) -> io::Result<()> {
        let Totals { report, passed, twice, unknown, failed } = sum;
        let seeds = sum.seeds();
        let mut out = io::stdout().lock();
        let hours = report.took_ms as f64 / 3_600_000.0;
        writeln!(out, "{seeds} seeds from {} on, {hours:.2} simulated hours in {} s", self.seed, took.as_secs())?;
        writeln!(out, "{report}")?;
        writeln!(out, "{twice} seeds were run twice, to the same trace unless one is named above")?;
        writeln!(out, "passed {passed}, unknown {} {unknown:?}, failed {} {failed:?}", unknown.len(), failed.len())?;
        if failed.is_empty() && seeds > 0 {
            let bound = 300.0 / seeds as f64;
            writeln!(out, "0 of {seeds} seeds failed; 95 % upper bound {bound:.2} %")?;
        }
        Ok(())
    }
}

/// Number of seeds between interim totals.
const REPORT_EVERY: u64 = 100;

const ONE: std::num::NonZeroUsize = std::num::NonZeroUsize::MIN;
