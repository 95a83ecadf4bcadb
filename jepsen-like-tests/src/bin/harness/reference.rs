//! `harness reference`: runs sequences of the reference model, one process each, and shrinks those that fail.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use nix::sys::resource::{Resource, setrlimit};
use parking_lot::Mutex;
use quorate_jepsen::reference::{self, KnownFaults, Report, Selector, Sequence};
use quorate_jepsen::shrink;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;

use crate::print_line;

const KNOWN_FAULTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/sequences/known-faults.toml");

const SAVED_HITS_MAX: usize = 3;

/// The processor time after which a sequence's process is ended. An endless loop in a node stops the simulated time,
/// so no timeout within the simulation can end that loop.
const PROCESSOR_SECONDS_MAX: u64 = 60;

/// Compares a simulated cluster with the reference model.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Runs the sequence in this file, and prints each step; `-` is standard input.
    #[arg(long, value_name = "FILE")]
    replay: Option<PathBuf>,
    /// With --replay: prints the shortest part of the sequence that has the same failure.
    #[arg(long, requires = "replay")]
    shrink: bool,
    /// With --shrink: keeps this known fault instead of the failure.
    #[arg(long, value_name = "NAME", requires = "shrink")]
    fault: Option<String>,
    /// With --replay: prints the report as JSON.
    #[arg(long, requires = "replay", conflicts_with = "shrink")]
    json: bool,
    /// With --replay: prints the nodes' logs to the error output, such as `quorate_broker=debug`.
    #[arg(long, requires = "replay", conflicts_with = "shrink")]
    log: Option<String>,
    /// The seed from which the sequences are drawn.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Sequences to run [default: 40, or no limit with --minutes]
    #[arg(long)]
    sequences: Option<usize>,
    /// Starts no new sequence after this many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// The steps of each sequence.
    #[arg(long, default_value_t = 100)]
    steps: usize,
    /// Sequences at a time [default: as many as there are processors]
    #[arg(long)]
    jobs: Option<usize>,
    /// Reports failures without shrinking them.
    #[arg(long)]
    no_shrinking: bool,
    /// Writes the failed sequences into this directory, and the first three that meet each known fault.
    #[arg(long, value_name = "DIRECTORY")]
    save: Option<PathBuf>,
    /// Also lists the RPCs, input fields, enum values and Kafka requests that occurred in no accepted call.
    #[arg(long)]
    surface: bool,
    /// The list of known faults. With an empty file, they count as failures.
    #[arg(long, value_name = "FILE", default_value = KNOWN_FAULTS, hide_default_value = true)]
    known_faults: PathBuf,
}

/// The results of the sequences so far.
#[derive(Default)]
struct Totals {
    sequences: usize,
    complete: usize,
    steps: usize,
    simulated_ms: u64,
    /// The number of sequences that met each known fault.
    known_faults: BTreeMap<String, usize>,
    /// The number of sequences that failed with each kind of mismatch.
    failures: BTreeMap<String, usize>,
    /// The parts of the API that the sequences have used.
    surface: BTreeSet<String>,
}

fn read(path: &Path) -> Result<String, String> {
    let mut text = String::new();
    let result = match path.to_str() {
        Some("-") => std::io::stdin().read_to_string(&mut text).map(|_| text),
        _ => std::fs::read_to_string(path),
    };
    result.map_err(|error| format!("{}: {error}", path.display()))
}

fn parse<T: std::str::FromStr<Err = String>>(path: &Path) -> Result<T, String> {
    read(path)?.parse().map_err(|error| format!("{}: {error}", path.display()))
}

/// Prints the selected log lines with the simulated time, as the steps of a replay have it.
fn print_logs(directives: &str) -> Result<(), String> {
    let filter = EnvFilter::builder().parse(directives).map_err(|error| format!("--log: {error}"))?;
    let timer: fn(&mut Writer<'_>) -> std::fmt::Result =
        |out| write!(out, "{:7.2} s", turmoil::sim_elapsed().unwrap_or_default().as_secs_f64());
    let logs = tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).with_timer(timer);
    logs.with_env_filter(filter).try_init().map_err(|error| error.to_string())
}

impl Arguments {
    /// The kind of a sequence's failure, or with `--fault` that fault if the sequence has met it.
    fn finding_of<'a>(&self, result: &'a Result<Report, String>) -> Option<&'a str> {
        match (result, &self.fault) {
            (Ok(report), Some(fault)) => report.known_faults.get(fault).map(String::as_str),
            (Ok(report), None) => report.failure.as_ref().map(|mismatch| mismatch.kind.as_str()),
            // A process that ends without a report has panicked or looped, or one of its nodes has failed.
            (Err(_), fault) => fault.is_none().then_some("a crash"),
        }
    }

    /// Returns whether every mismatch was a known fault.
    pub(crate) fn run(&self) -> Result<bool, String> {
        let known: KnownFaults = parse(&self.known_faults)?;
        let Some(path) = &self.replay else { return self.sweep(&known) };
        let sequence: Sequence = parse(path)?;
        if self.shrink {
            let result = self.run_in_process(&sequence);
            if self.finding_of(&result).is_none() {
                return Err(format!("{} has no such failure, so there is nothing to shrink", path.display()));
            }
            return print_line(self.describe_failure(&sequence, &result, true).trim_end()).map(|()| true);
        }

        self.log.as_deref().map_or(Ok(()), print_logs)?;
        setrlimit(Resource::RLIMIT_CPU, PROCESSOR_SECONDS_MAX, PROCESSOR_SECONDS_MAX)
            .map_err(|error| format!("the limit on processor time can't be set: {error}"))?;
        let report = reference::run(&sequence, &known)?;
        if self.json {
            print_line(serde_json::to_string(&report).map_err(|error| error.to_string())?)?;
        } else {
            report.trace.iter().try_for_each(print_line)?;
            print_line(format!("known faults: {:?}", report.known_faults))?;
            print_line(if report.failure.is_some() { "verdict: fail" } else { "verdict: pass" })?;
        }
        Ok(report.failure.is_none())
    }

    fn sweep(&self, known: &KnownFaults) -> Result<bool, String> {
        let began = Instant::now();
        let count = self.sequences.unwrap_or(if self.minutes.is_some() { usize::MAX } else { 40 });
        let time = self.minutes.map_or(Duration::MAX, |minutes| Duration::from_secs(60 * minutes));
        let mut selector = Selector::new(self.seed, self.steps);
        let sequences = (0..count).take_while(|_| began.elapsed() < time).map(|number| (number, selector.select()));
        let sequences = Mutex::new(sequences);
        let totals = Mutex::new(Totals::default());

        let jobs = self.jobs.unwrap_or_else(|| thread::available_parallelism().map_or(1, usize::from)).max(1);
        let work = || -> Result<(), String> {
            loop {
                let Some((number, sequence)) = sequences.lock().next() else { return Ok(()) };
                self.judge(number, &sequence, &totals)?;
            }
        };
        thread::scope(|scope| {
            let workers = Vec::from_iter((0..jobs).map(|_| scope.spawn(work)));
            workers.into_iter().try_for_each(|worker| worker.join().map_err(|_| "a worker panicked".to_owned())?)
        })?;

        let Totals { sequences, complete, steps, simulated_ms, known_faults, failures, surface } = totals.into_inner();
        if self.surface {
            reference::whole_surface()
                .difference(&surface)
                .try_for_each(|name| print_line(format!("not drawn: {name}")))?;
        }
        let simulated_s = simulated_ms / 1_000;
        let seconds = began.elapsed().as_secs();
        print_line(format!(
            "{sequences} sequences of seed {} in {seconds} s: {steps} steps, {simulated_s} simulated s",
            self.seed
        ))?;
        print_line(format!("{complete} reached their end, and {} failed", failures.values().sum::<usize>()))?;
        for name in known.names() {
            print_line(format!("{:5} known: {name}", known_faults.get(name).unwrap_or(&0)))?;
        }
        failures.iter().try_for_each(|(kind, count)| print_line(format!("{count:5} FAILED: {kind}")))?;
        Ok(failures.is_empty() && sequences > 0)
    }

    fn judge(&self, number: usize, sequence: &Sequence, totals: &Mutex<Totals>) -> Result<(), String> {
        let result = self.run_in_process(sequence);
        let mut totals_now = totals.lock();
        totals_now.sequences += 1;
        if let Ok(report) = &result {
            totals_now.complete += usize::from(report.is_complete);
            totals_now.steps += report.steps_begun;
            totals_now.simulated_ms += report.simulated_ms;
            totals_now.surface.extend(report.surface.iter().cloned());
            for name in &report.known_faults {
                let hits = totals_now.known_faults.entry(name.clone()).or_default();
                *hits += 1;
                if *hits <= SAVED_HITS_MAX {
                    let begun = sequence.only(|position| position < report.steps_begun);
                    self.save_file(&format!("{name}-{}-{number}.txt", self.seed), &begun.to_string())?;
                }
            }
        }
        let Some(kind) = self.finding_of(&result) else { return Ok(()) };
        let earlier = totals_now.failures.entry(kind.to_owned()).or_default();
        // Shrinking takes about a hundred runs, so only the first failure of each kind is shrunk.
        let shrinks = *earlier == 0 && !self.no_shrinking;
        *earlier += 1;
        drop(totals_now);

        let text = self.describe_failure(sequence, &result, shrinks);
        match self.save_file(&format!("{}-{number}.txt", self.seed), &text)? {
            Some(path) => print_line(format!("{}: {kind}", path.display())),
            None => print_line(format!("sequence {number} fails:\n{text}")),
        }
    }

    /// Writes a file into the directory of `--save`, if there is one, and returns its path.
    fn save_file(&self, name: &str, text: &str) -> Result<Option<PathBuf>, String> {
        let Some(directory) = &self.save else { return Ok(None) };
        let path = directory.join(name);
        let written = std::fs::create_dir_all(directory).and_then(|()| std::fs::write(&path, text));
        written.map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(Some(path))
    }

    /// Returns the text of a failed sequence, with its failure as a comment.
    fn describe_failure(&self, sequence: &Sequence, result: &Result<Report, String>, shrinks: bool) -> String {
        let begun = result.as_ref().map_or(usize::MAX, |report| report.steps_begun);
        let mut sequence = sequence.only(|position| position < begun);
        let mut result = result.clone();
        if shrinks {
            let kind = self.finding_of(&result).map(str::to_owned);
            let with = |kept: &BTreeSet<u32>| sequence.only(|at| u32::try_from(at).is_ok_and(|at| kept.contains(&at)));
            let all = BTreeSet::from_iter((0..).take(sequence.step_count()));
            let kept =
                shrink::minimal(&all, |kept| self.finding_of(&self.run_in_process(&with(kept))) == kind.as_deref());
            sequence = with(&kept);
            result = self.run_in_process(&sequence);
        }
        let failure =
            result.map_or_else(|error| error, |report| report.failure.map(|it| it.to_string()).unwrap_or_default());
        failure.lines().map(|line| format!("# {line}\n")).chain([sequence.to_string()]).collect()
    }

    /// Runs a sequence in a process of its own. The error is what that process has printed instead of a report.
    fn run_in_process(&self, sequence: &Sequence) -> Result<Report, String> {
        let run = || {
            let mut command = Command::new(std::env::current_exe()?);
            command.args(["reference", "--replay", "-", "--json", "--known-faults"]).arg(&self.known_faults);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
            child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(sequence.to_string().as_bytes()))?;
            child.wait_with_output()
        };
        let output = run().map_err(|error| error.to_string())?;
        serde_json::from_slice(&output.stdout).map_err(|_| {
            format!("the process ended with {}\n{}", output.status, String::from_utf8_lossy(&output.stderr))
        })
    }
}
