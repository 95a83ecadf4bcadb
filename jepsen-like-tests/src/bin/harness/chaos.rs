//! `harness chaos`: runs real nodes under faults. It fails if a property is violated or coverage is insufficient.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Args, ValueEnum};
use quorate_jepsen::checker::Verdict;
use quorate_jepsen::history::{Action, History, Phase};
use quorate_jepsen::nemesis::{self, DAMAGED_ENTRIES, Kind, Schedule, Timing};
use quorate_jepsen::plot;
use quorate_jepsen::report::Report;
use quorate_jepsen::run::real::{Options, Variety, quorate_beside_this_program, run};
use quorate_jepsen::workload::Job;
use quorate_jepsen::workload::log::Load;
use quorate_jepsen::world::real::{Host, RealWorld};

use crate::print_line;

/// Runs a cluster of real processes under faults, and checks the clients' history.
#[derive(Clone, Debug, Args)]
#[command(args_override_self = true)]
pub(crate) struct Arguments {
    /// The clients' workload.
    #[arg(long, value_enum, default_value_t = Job::Log)]
    workload: Job,
    /// `some` (chosen by the seed), `all`, `none`, or kinds of faults separated by commas.
    #[arg(long, default_value = "some")]
    faults: String,
    /// Time with faults, such as `90s` or `10m`.
    #[arg(long, default_value = "90s", value_parser = seconds)]
    duration: u64,
    /// The seed of the faults and the load.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=5))]
    nodes: u64,
    /// Writes the history to this file, as JSON lines.
    #[arg(long)]
    history: Option<PathBuf>,
    /// Draws acknowledged messages per second and the faults into this file, as SVG.
    #[arg(long)]
    plot: Option<PathBuf>,
    /// Keeps the nodes' logs and the list of faults in this directory. Without it, a run that doesn't pass keeps them
    /// in a temporary one.
    #[arg(long)]
    logs: Option<PathBuf>,
    /// The program that nodes run [default: the one next to this program].
    #[arg(long)]
    quorate: Option<PathBuf>,
    /// The last release's `quorate`. The nodes start with it, and an extra fault upgrades them one by one.
    #[arg(long, value_name = "QUORATE")]
    upgrade_from: Option<PathBuf>,
    /// Closes the cluster after the upgrade, while clients continue with API keys. A client of the older version has no
    /// key: it must be served until then, and refused afterwards. Needs `--faults none`.
    #[arg(long, requires = "upgrade_from")]
    close: bool,
    /// The publish rate; `light` is about a tenth of `heavy`.
    #[arg(long, value_enum, default_value_t = Weight::Heavy)]
    load: Weight,
    /// Maximum size of the large messages (one in 20), 1 to 1,000,000. Raise it to test log entries of 4 KiB or more,
    /// which only the journal holds. The fault `damaged-entries` raises it to 12,000.
    #[arg(long, value_name = "BYTES", default_value_t = Load::LARGE_BYTES,
          value_parser = RangedU64ValueParser::<usize>::new().range(1..=1_000_000))]
    large_bytes: usize,
    /// Lists the faults that this machine supports, and why it lacks the others. Runs nothing.
    #[arg(long)]
    list: bool,
    /// Prints every fault with its outcome.
    #[arg(long)]
    verbose: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Weight {
    Heavy,
    Light,
}

/// `--faults some` selects one kind per this many seconds. Each kind comes twice, and two nemeses run in parallel.
const SECONDS_PER_KIND: u64 = 15;

/// Maximum number of fault names in a plot's title. The plot itself names every fault.
const NAMES_IN_TITLE: usize = 3;

/// The timing of faults.
const TIMING: Timing =
    Timing { pause_ms: 500..=4_000, quiet_one_in: 4, quiet_ms: 8_000, at_a_time: 3, rounds: 2, awaits_failover: false };

/// A run continues beyond `--duration` until every kind of fault has taken effect. That extra time is limited to the
/// duration, but a short run gets this much: one replacement alone may take 30 s, and the other faults wait for it.
const OVERTIME_SECONDS_MIN: u64 = 120;

/// The failure detection timeout. It is twice the default, because all nodes share a few cores, and the loss of one
/// slows the others.
const SUSPECT_AFTER_MS: u64 = 1_000;

/// The minimum of `--large-bytes` in a run that damages entries in the journal.
const LARGE_BYTES_TO_DAMAGE: usize = 12_000;

/// Messages per partition that a run with retention keeps.
const KEPT_MESSAGES: u64 = 5_000;

pub(crate) fn chaos(arguments: &Arguments) -> Result<Verdict, String> {
    let job = arguments.workload;
    let host = Host::detect();
    let (mut kinds, mut missing) = nemesis::real::kinds(&host);
    if !matches!(job, Job::Log | Job::Retries | Job::Queue | Job::Shares) {
        kinds.retain(|kind| kind.name != DAMAGED_ENTRIES);
        missing.push((DAMAGED_ENTRIES, format!("the workload {} has no large messages", job.name())));
    }
    for (name, why) in &missing {
        print_line(format!("fault {name} skipped: {why}"))?;
    }
    if arguments.list {
        kinds.iter().try_for_each(|kind| print_line(format!("fault {}", kind.name)))?;
        return Ok(Verdict::Pass);
    }

    check_combinations(arguments)?;
    let mut faults = choose(kinds, &missing, arguments)?;
    faults.extend(arguments.upgrade_from.iter().map(|_| nemesis::real::upgrade()));
    faults.extend(arguments.close.then(nemesis::real::close));
    let title = plot_title(arguments, &faults);
    let temporary = || std::env::temp_dir().join(format!("chaos-logs-{}", std::process::id()));
    let directory = arguments.logs.clone().unwrap_or_else(temporary);
    let options = plan(arguments, faults, directory.clone())?;

    let outcome = run(&options, &host)?;
    if let Some(path) = &arguments.history {
        outcome.history.write_file(path).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    if let Some(path) = &arguments.plot {
        plot::draw(path, &title, &outcome.history).map_err(|error| format!("{}: {error}", path.display()))?;
    }

    let faults = report_events(&outcome.history, arguments.verbose)?;
    let failed = |error: io::Error| format!("{}: {error}", directory.display());
    if arguments.logs.is_none() && matches!(outcome.verdict, Verdict::Pass) {
        fs::remove_dir_all(&directory).map_err(failed)?;
    } else {
        fs::write(directory.join("faults.txt"), faults).map_err(failed)?;
        print_line(format!("logs of the nodes and list of faults: {}", directory.display()))?;
    }

    print_line(Report::of(&outcome.history, outcome.took_ms))?;
    print_line(format!("verdict: {}", outcome.verdict))?;
    Ok(outcome.verdict)
}

/// Refuses options that can't be used together.
fn check_combinations(arguments: &Arguments) -> Result<(), String> {
    if arguments.close && arguments.faults != "none" {
        return Err("--close needs --faults none: faults find leaders and replace nodes without an API key".to_owned());
    }
    Ok(())
}

fn plot_title(arguments: &Arguments, faults: &[Kind<RealWorld>]) -> String {
    let Arguments { workload: job, seed, nodes, .. } = *arguments;
    let names: Vec<&str> = faults.iter().map(|kind| kind.name).collect();
    let shown = match names.len() {
        0 => "none".to_owned(),
        1..=NAMES_IN_TITLE => names.join(", "),
        kinds => format!("{kinds} kinds"),
    };
    format!("seed {seed}, {nodes} nodes, workload {}, faults: {shown}", job.name())
}

/// Derives the run's options from the arguments and the seed, and prints them. The nodes' logs go to `logs`.
fn plan(arguments: &Arguments, faults: Vec<Kind<RealWorld>>, logs: PathBuf) -> Result<Options, String> {
    let Arguments { workload: job, duration, seed, nodes, .. } = *arguments;
    let names: Vec<&str> = faults.iter().map(|kind| kind.name).collect();
    print_line(format!(
        "options: seed {seed}, {nodes} nodes, workload {}, {duration} s with faults [{}]",
        job.name(),
        names.join(", ")
    ))?;

    let quorate = arguments.quorate.clone().map_or_else(quorate_beside_this_program, Ok)?;
    let large_bytes_min = if names.contains(&DAMAGED_ENTRIES) { LARGE_BYTES_TO_DAMAGE } else { 1 };
    let seconds = duration..=duration + duration.max(OVERTIME_SECONDS_MIN);
    let schedule = Schedule { kinds: faults, timing: TIMING, seed, seconds, times: 1, skipped: BTreeSet::new() };
    let load = load(seed, job, arguments.load, arguments.large_bytes.max(large_bytes_min));
    let suspect_after_ms = SUSPECT_AFTER_MS;

    let older = arguments.upgrade_from.clone();
    // Closing a cluster begins with an open one, whose nodes don't encrypt.
    let encrypts = !arguments.close && seed.is_multiple_of(2);
    if encrypts {
        print_line("nodes encrypt the connections between them")?;
    }
    // The fault `damaged-entries` finds entries by their content.
    let encrypts_at_rest = !encrypts && !names.contains(&DAMAGED_ENTRIES);
    let variety = Variety { threads: Some(1 + (seed + 1) % 3), encrypts_at_rest, restores: seed % 4 >= 2 };
    print_line(format!("{variety:?}"))?;

    Ok(Options { job, load, schedule, suspect_after_ms, encrypts, variety, nodes, quorate, older, logs: Some(logs) })
}

/// Prints the resources that each node has used, and with `verbose` also each fault. Returns the list of faults, with
/// one line for each.
fn report_events(history: &History, verbose: bool) -> Result<String, String> {
    let mut faults = String::new();
    for event in history.events.iter().filter(|event| event.phase != Phase::Invoke) {
        match &event.action {
            Action::Fault { fault, detail, .. } => {
                let line = format!("{:>7} ms: {fault} {}: {detail}", event.at_ms, effect(event.phase));
                faults.extend([line.as_str(), "\n"]);
                if verbose {
                    print_line(line)?;
                }
            }
            Action::Resources { node, resident_kib, open_files, panics } => {
                let mib = resident_kib >> 10;
                print_line(format!("node {node}: {mib} MiB and {open_files} open files at most, {panics} panics"))?;
            }
            _ => {}
        }
    }
    Ok(faults)
}

fn effect(phase: Phase) -> &'static str {
    if phase == Phase::Ok { "took effect" } else { "had no effect" }
}

/// Selects the faults of `--faults`. An unavailable fault is an error only if it was named.
fn choose(
    kinds: Vec<Kind<RealWorld>>,
    missing: &[(&'static str, String)],
    arguments: &Arguments,
) -> Result<Vec<Kind<RealWorld>>, String> {
    if arguments.faults == "some" {
        let mut chosen = kinds;
        fastrand::Rng::with_seed(arguments.seed).shuffle(&mut chosen);
        chosen.truncate(usize::try_from(arguments.duration / SECONDS_PER_KIND).unwrap_or(usize::MAX).max(1));
        return Ok(chosen);
    }
    pick_available(kinds, missing, &arguments.faults, arguments.seed)
}

/// Selects faults by their comma-separated names. Fails if this machine cannot inject one of them.
pub(crate) fn pick_available(
    kinds: Vec<Kind<RealWorld>>,
    missing: &[(&'static str, String)],
    names: &str,
    seed: u64,
) -> Result<Vec<Kind<RealWorld>>, String> {
    if let Some((name, why)) = names.split(',').find_map(|asked| missing.iter().find(|(name, _)| *name == asked)) {
        return Err(format!("fault {name} is not available here: {why}"));
    }
    nemesis::pick(kinds, names, seed)
}

/// Number of ordering keys in the `queue` workload.
const KEYS: usize = 50;

/// Returns a load of some thousand messages per second, or a tenth of that. Every third seed has retention.
fn load(seed: u64, job: Job, weight: Weight, large_bytes: usize) -> Load {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0x10ad);
    let light = weight == Weight::Light;
    Load {
        partitions: rng.u32(2..=6),
        keep_messages: seed.is_multiple_of(3).then_some(if light { KEPT_MESSAGES / 10 } else { KEPT_MESSAGES }),
        is_queue: false,
        keys: match (job, weight) {
            (Job::Queue | Job::Shares, Weight::Light) => KEYS,
            // A message that is never acknowledged blocks its key for seconds.
            (Job::Queue | Job::Shares, Weight::Heavy) => KEYS * 10,
            _ => 0,
        },
        large_bytes,
        window: rng.usize(200..=1_000),
        burst: match (job, weight) {
            (_, Weight::Light) => 2..=6,
            // Its clients wait for each burst before they send the next.
            (Job::Transactions, Weight::Heavy) => 50..=150,
            (_, Weight::Heavy) => 12..=36,
        },
        pause_ms: 15..45,
        lulls: None,
        attempt_ms: if job == Job::Retries { 1..=20 } else { 3_000..=3_000 },
        // Each snapshot read returns the whole log, and the history keeps all of it in memory.
        snapshot_pause_ms: if light { 1_000..3_000 } else { 10_000..20_000 },
        snapshot_pause_each: Duration::from_micros(100),
    }
}

fn seconds(text: &str) -> Result<u64, String> {
    let (number, unit) = text.split_at(text.find(|char: char| !char.is_ascii_digit()).unwrap_or(text.len()));
    let number: u64 = number.parse().map_err(|_| format!("{text:?} is no time, such as 90s or 10m"))?;
    match unit {
        "s" | "" => Ok(number),
        "m" => Ok(number * 60),
        "h" => Ok(number * 3_600),
        _ => Err(format!("{unit:?} is none of s, m, h")),
    }
}
