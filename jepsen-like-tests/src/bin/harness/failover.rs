//! `harness failover`: injects leader faults into one loaded partition, and prints the longest gap between
//! acknowledgements for each. It fails if too few faults took effect, or if a history does not pass.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use comfy_table::{Table, presets};
use hdrhistogram::Histogram;
use quorate_jepsen::checker::Verdict;
use quorate_jepsen::gap::gaps;
use quorate_jepsen::nemesis::{self, Kind, Schedule, Timing};
use quorate_jepsen::report::Report;
use quorate_jepsen::run::Outcome;
use quorate_jepsen::run::real::{Options, quorate_beside_this_program, run};
use quorate_jepsen::workload::Job;
use quorate_jepsen::workload::log::Load;
use quorate_jepsen::world::real::{Host, RealWorld};

use crate::chaos::pick_available;
use crate::print_line;

/// Kills, pauses or isolates a partition's leader, checks the history, and prints how long publishing stops.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Faults of each kind that must take effect.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    kills: u32,
    /// Injects only these kinds of faults.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<LeaderFault>,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=5))]
    nodes: u64,
    /// The seed of the faults' durations.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Keeps the histories in this directory, as JSON lines.
    #[arg(long)]
    histories: Option<PathBuf>,
    /// The program that nodes run [default: the one next to this program]
    #[arg(long)]
    quorate: Option<PathBuf>,
}

/// A kind of leader fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum LeaderFault {
    Kill,
    Pause,
    Isolate,
}

/// The pause lets the node catch up, and keeps the next fault out of the previous one's measurement.
const TIMING: Timing =
    Timing { pause_ms: 6_000..=9_000, quiet_one_in: 0, quiet_ms: 0, at_a_time: 1, rounds: 1, awaits_failover: true };

/// Time limit for one fault to take effect. It needs about a quarter of this.
const SECONDS_PER_FAULT: u64 = 60;

/// The default failure detection timeout.
const SUSPECT_AFTER_MS: u64 = 500;

const HEADER: [&str; 6] = ["fault", "took effect", "gap p50 ms", "gap p99 ms", "gap max ms", "verdict"];

/// The histogram's upper limit: one hour.
const GAP_MAX_MS: u64 = 3_600_000;

/// The histogram's significant digits: exact milliseconds up to 20 s.
const DIGITS: u8 = 4;

/// Returns whether enough faults took effect and every history passes.
pub(crate) fn failover(arguments: &Arguments) -> Result<bool, String> {
    let host = Host::detect();
    let (kinds, missing) = nemesis::real::kinds(&host);
    let hits: &[LeaderFault] = if arguments.only.is_empty() { LeaderFault::value_variants() } else { &arguments.only };
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).set_header(HEADER);
    let mut is_sound = true;
    for hit in hits {
        let name = hit.fault();
        if let Some((_, why)) = missing.iter().find(|(missing, _)| *missing == name && arguments.only.is_empty()) {
            print_line(format!("fault {name} skipped: {why}"))?;
            continue;
        }
        let kind = pick_available(kinds.clone(), &missing, name, arguments.seed)?;
        let outcome = run(&options(arguments, kind)?, &host)?;
        if let Some(directory) = &arguments.histories {
            let path = directory.join(format!("{name}.jsonl"));
            let kept = std::fs::create_dir_all(directory).and_then(|()| outcome.history.write_file(&path));
            kept.map_err(|error| format!("{}: {error}", path.display()))?;
        }
        let gaps: Vec<u64> = gaps(&outcome.history).iter().map(|gap| gap.ms).collect();
        print_line(format!("{name}: {gaps:?} ms without an acknowledgement"))?;
        print_line(format!("{}\nverdict: {}\n", Report::of(&outcome.history, outcome.took_ms), outcome.verdict))?;
        is_sound &= outcome.verdict == Verdict::Pass && gaps.len() >= arguments.kills as usize;
        table.add_row(row(name, &gaps, &outcome)?);
    }
    if !table.is_empty() {
        print_line(table)?;
    }
    Ok(is_sound)
}

/// One partition with a steady load. A gap cannot be shorter than the interval between two messages.
fn options(arguments: &Arguments, kinds: Vec<Kind<RealWorld>>) -> Result<Options, String> {
    let Arguments { kills, nodes, seed, .. } = *arguments;
    let load = Load {
        partitions: 1,
        keep_messages: None,
        is_queue: false,
        keys: 0,
        large_bytes: Load::LARGE_BYTES,
        // More than a publisher sends within its delivery timeout, so that the window never blocks it.
        window: 10_000,
        burst: 1..=1,
        pause_ms: 2..6,
        lulls: None,
        // This timeout is the SDK's default, so the client has to detect a dead leader without its help.
        attempt_ms: 10_000..=10_000,
        snapshot_pause_ms: 20_000..30_000,
        snapshot_pause_each: Duration::ZERO,
    };

    let seconds = 0..=SECONDS_PER_FAULT * u64::from(kills);
    let schedule = Schedule { kinds, timing: TIMING, seed, seconds, times: kills, skipped: BTreeSet::new() };
    let quorate = arguments.quorate.clone().map_or_else(quorate_beside_this_program, Ok)?;
    let job = Job::Log;
    let suspect_after_ms = SUSPECT_AFTER_MS;
    Ok(Options {
        job,
        load,
        schedule,
        suspect_after_ms,
        encrypts: false,
        variety: Default::default(),
        nodes,
        quorate,
        older: None,
        logs: None,
    })
}

fn row(name: &str, gaps: &[u64], outcome: &Outcome) -> Result<Vec<String>, String> {
    let mut histogram = Histogram::<u64>::new_with_bounds(1, GAP_MAX_MS, DIGITS).map_err(|error| error.to_string())?;
    gaps.iter().for_each(|gap| histogram.saturating_record(*gap));
    let figures = [histogram.value_at_quantile(0.5), histogram.value_at_quantile(0.99), histogram.max()];
    let verdict = match outcome.verdict {
        Verdict::Pass => "pass",
        Verdict::Unknown(_) => "unknown",
        Verdict::Fail(_) => "fail",
    };
    let [p50, p99, max] = figures.map(|ms| ms.to_string());
    Ok(vec![name.to_owned(), gaps.len().to_string(), p50, p99, max, verdict.to_owned()])
}

impl LeaderFault {
    fn fault(self) -> &'static str {
        match self {
            Self::Kill => "kill-leader",
            Self::Pause => "pause-leader",
            Self::Isolate => "isolate-leader",
        }
    }
}
