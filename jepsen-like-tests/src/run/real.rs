//! A run in the real world.

use std::path::PathBuf;
use std::time::Duration;

use futures::FutureExt;
use quorate_client::AccessMode;

use super::{Outcome, REAL, closing, play};
use crate::checker::judge;
use crate::history::{Action, Recorder};
use crate::nemesis::Schedule;
use crate::trace::Trace;
use crate::workload::Job;
use crate::workload::log::Load;
use crate::world::real::{Host, RealWorld, Scale};
use crate::world::{Access, World};

/// Pause between two attempts to reach a cluster that is starting.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// The parameters of a run. Runs of real processes are not deterministic.
pub struct Options {
    /// The workload.
    pub job: Job,
    /// The workload's sizes and rates.
    pub load: Load,
    /// Kinds of faults, and when they come.
    pub schedule: Schedule<RealWorld>,
    /// The failure detection timeout.
    pub suspect_after_ms: u64,
    /// Whether nodes encrypt the connections between them.
    pub encrypts: bool,
    /// The settings that the seed varies.
    pub variety: Variety,
    /// Number of nodes.
    pub nodes: u64,
    /// The program that nodes run.
    pub quorate: PathBuf,
    /// An older binary that the nodes start with.
    pub older: Option<PathBuf>,
    /// Where to keep the nodes' logs.
    pub logs: Option<PathBuf>,
}

/// The settings and checks that differ between runs. The default suits measurements.
#[derive(Clone, Copy, Debug, Default)]
pub struct Variety {
    /// `limits.threads`. With one thread, a blocked task silences the whole node, which hides some faults.
    pub threads: Option<u64>,
    /// Whether nodes encrypt their data directories.
    pub encrypts_at_rest: bool,
    /// Whether the run ends with a restore of all nodes from snapshots.
    pub restores: bool,
}

/// Runs a cluster of processes, and checks its history.
///
/// # Errors
/// If the world can't be made or its disks can't be read.
pub fn run(options: &Options, host: &Host) -> Result<Outcome, String> {
    let trace = Trace::in_real_time();
    let has = |name| options.schedule.kinds.iter().any(|kind| kind.name == name);
    let scale = Scale {
        nodes: options.nodes,
        quorate: options.quorate.clone(),
        older: options.older.clone(),
        fake_clocks: has("clock"),
        memory_groups: has("memory"),
        suspect_after_ms: options.suspect_after_ms,
        threads: options.variety.threads,
        encrypts_at_rest: options.variety.encrypts_at_rest,
        has_zones: false,
    };
    let mut world = RealWorld::new(&scale, host, trace.clone())?;
    let recorder = Recorder::new(trace.clone());
    if options.encrypts {
        let access = world.access();
        world.client("operator", encrypt(access).boxed());
    }

    let mut on_disks = Ok(Vec::new());
    let closing =
        closing::Plan { seed: options.schedule.seed, restores: options.variety.restores, awaits_leaders: true };
    if play(&mut world, &recorder, options.job, &options.load, &options.schedule, &REAL, closing) {
        let incomplete = world.incomplete();
        if !incomplete.is_empty() {
            let what = format!("damaged replicas weren't rebuilt: {}", incomplete.join(", "));
            recorder.remark("world", Action::Broken { what });
        }
        on_disks = world.read_logs();
    }
    if let Some(directory) = &options.logs {
        world.keep_logs(directory)?;
    }
    on_disks?.iter().for_each(|group| recorder.remark("world", group.compared()));
    world.resources().into_iter().for_each(|used| recorder.remark("world", used));
    drop(world);
    let history = recorder.into_history();
    let verdict = judge(&history);
    Ok(Outcome { history, verdict, took_ms: trace.now_ms() })
}

/// Switches to the `observed` mode, in which nodes get certificates. Clients still need no TLS and no keys.
async fn encrypt(access: Access) {
    let Ok(client) = access.client() else { return };
    while client.access().set_mode(AccessMode::Observed).await.is_err() {
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// The `quorate` that was built with this program.
///
/// # Errors
/// If it isn't there.
pub fn quorate_beside_this_program() -> Result<PathBuf, String> {
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    let quorate = own.with_file_name("quorate");
    let advice = "build it with `cargo build --workspace --bins`, or name one with --quorate";
    if quorate.exists() { Ok(quorate) } else { Err(format!("{} isn't there: {advice}", quorate.display())) }
}
