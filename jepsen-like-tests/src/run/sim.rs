//! A run in the simulated world.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Outcome, SIMULATED, closing, play};
use crate::checker::judge;
use crate::history::{Action, Recorder};
use crate::nemesis::{self, CLOCK, DAMAGED_ENTRIES, HUNG_DISK, Kind, REPLACE, STARVED, Schedule, Timing};
use crate::trace::Trace;
use crate::workload::Job;
use crate::workload::log::Load;
use crate::workload::lulls::Lulls;
use crate::world::sim::{Bucket, Scale, SimWorld};

/// The timing of faults.
const TIMING: Timing = Timing {
    pause_ms: 100..=2_500,
    quiet_one_in: 0,
    quiet_ms: 0,
    at_a_time: usize::MAX,
    rounds: 1,
    awaits_failover: false,
};

/// The parameters of a run. Equal options give equal runs.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed of all random choices.
    pub seed: u64,
    /// The workload.
    pub job: Job,
    /// Simulated time with faults.
    pub seconds: u64,
    /// Kinds of faults.
    pub faults: Vec<Kind<SimWorld>>,
    /// Faults that are left out, by their number.
    pub skipped: BTreeSet<u32>,
    /// The disks acknowledge before they sync: a run with this must fail.
    pub lying_disks: bool,
    /// Simulated time per step.
    pub tick_ms: u64,
}

/// From this seed on, a third of the runs use `queue`, and half of those use a topic that is a queue. New features
/// start at a new seed, so that lower seeds keep reproducing the bugs that they found.
const QUEUES_FROM: u64 = 30_000;

/// From this seed on, clients are nearly idle three quarters of the time, long reads are followed by longer pauses, and
/// clients share hosts.
const LULLS_FROM: u64 = 1_000_000;

/// From this seed on, machines lose their disks and are replaced.
const REPLACED_FROM: u64 = 2_000_000;

/// From this seed on, a sixth of the runs use `transactions`.
const TRANSACTIONS_FROM: u64 = 6_000_000;

/// From this seed on, there are clock faults.
const CLOCKS_FROM: u64 = 7_000_000;

/// From this seed on, an eighth of the runs use `routes`.
const ROUTES_FROM: u64 = 8_000_000;

/// From this seed on, an eighth of the runs use `streams` or `sagas`.
const STREAMS_FROM: u64 = 1_000_000_000;

/// From this seed on, log entries are damaged.
const DAMAGED_FROM: u64 = 3_000_000_000;

/// From this seed on, a sixth of the runs use `kafka`.
const KAFKA_FROM: u64 = 4_000_000_000;

/// From this seed on, disks hang, nodes starve, and odd seeds end with a restore from snapshots.
const SICK_FROM: u64 = 5_000_000_000;

/// From this seed on, an eighth of the runs use `store`.
const STORES_FROM: u64 = 6_000_000_000;

/// From this seed on, three quarters of the runs have a tier whose store fails now and then, and a quarter have zones.
const TIERS_FROM: u64 = 8_000_000_000;

/// Selects faults by name. For `some` and `all`, the seed decides.
///
/// # Errors
/// If a name is unknown. The message lists the known ones.
pub fn faults_of(seed: u64, names: &str) -> Result<Vec<Kind<SimWorld>>, String> {
    let mut kinds = nemesis::sim::kinds();
    let newer = [
        (REPLACE, REPLACED_FROM),
        (CLOCK, CLOCKS_FROM),
        (DAMAGED_ENTRIES, DAMAGED_FROM),
        (HUNG_DISK, SICK_FROM),
        (STARVED, SICK_FROM),
    ];
    if matches!(names, "some" | "all") {
        kinds.retain(|kind| newer.iter().all(|(name, from)| kind.name != *name || seed >= *from));
    }
    nemesis::pick(kinds, names, seed)
}

/// The first seed that may have share groups.
const SHARES_FROM: u64 = 10_000_000_000;

/// From this seed on, an eighth of the runs use `schedules`.
const SCHEDULES_FROM: u64 = 20_000_000_000;

/// Returns a seed's workload. `log` is the most frequent, because it checks durability.
#[must_use]
pub fn job_of(seed: u64) -> Job {
    if seed >= SCHEDULES_FROM && fastrand::Rng::with_seed(seed ^ 0x15).u8(..8) == 0 {
        return Job::Schedules;
    }
    if seed >= STORES_FROM && fastrand::Rng::with_seed(seed ^ 0x11).u8(..8) == 0 {
        return Job::Store;
    }
    if seed >= KAFKA_FROM && fastrand::Rng::with_seed(seed ^ 0x10).u8(..6) == 0 {
        return Job::Kafka;
    }
    match fastrand::Rng::with_seed(seed ^ 0x0f).u8(..16) {
        0 if seed >= STREAMS_FROM => return Job::Streams,
        1 if seed >= STREAMS_FROM => return Job::Sagas,
        _ => {}
    }
    if seed >= ROUTES_FROM && fastrand::Rng::with_seed(seed ^ 0x0e).u8(..8) == 0 {
        return Job::Routes;
    }
    if seed >= TRANSACTIONS_FROM && fastrand::Rng::with_seed(seed ^ 0x0d).u8(..6) == 0 {
        return Job::Transactions;
    }
    if seed >= QUEUES_FROM && fastrand::Rng::with_seed(seed ^ 0x0c).u8(..3) == 0 {
        let has_share_groups = seed >= SHARES_FROM && fastrand::Rng::with_seed(seed ^ 0x14).bool();
        return if has_share_groups { Job::Shares } else { Job::Queue };
    }
    match fastrand::Rng::with_seed(seed ^ 0x0b).u8(..4) {
        0 => Job::Retries,
        1 => Job::Metadata,
        _ => Job::Log,
    }
}

/// The retention limit per partition: about one second of messages.
const KEPT_MESSAGES: u64 = 50;

/// The retention limit of the `queue` workload, whose subscribers need time to receive the messages.
const KEPT_MESSAGES_OF_QUEUE: u64 = 500;

/// Runs a simulation. At most one per process, on one thread.
///
/// # Errors
/// If the world can't be made or its disks can't be read.
pub fn run(options: &Options, trace: &Trace) -> Result<Outcome, String> {
    let clients_per_host = if options.seed >= LULLS_FROM { 4 } else { 1 };
    let scale = Scale::of(options.seed);
    let load = load(options.seed, options.job);
    let rereads_disks = options.faults.iter().any(|kind| kind.name == DAMAGED_ENTRIES);
    let mut scale = Scale { tick_ms: options.tick_ms, clients_per_host, rereads_disks, ..scale };
    let restores = options.seed >= SICK_FROM && options.seed % 2 == 1;
    if options.seed >= TIERS_FROM {
        let mut rng = fastrand::Rng::with_seed(options.seed ^ 0x12);
        let bucket = Bucket::default();
        bucket.state().failing_percent = rng.u8(..3);
        // Snapshots of the disks can be restored only within the grace period.
        scale.tier = (rng.u8(..4) > 0).then(|| (bucket.into(), if restores { 3_600_000 } else { 2_000 }));
        // The others have priorities or delays, or check the settings of their topics.
        scale.tiers_topics = scale.tier.is_some()
            && !matches!(options.job, Job::Queue | Job::Shares | Job::Sagas | Job::Schedules | Job::Metadata);
        scale.zone_packet_ms = (rng.u8(..4) == 0).then_some(15);
    }
    let mut world = SimWorld::new(options.seed, &scale, options.lying_disks, trace.clone())?;
    let recorder = Recorder::new(trace.clone());
    let schedule = Schedule {
        kinds: options.faults.clone(),
        timing: TIMING,
        seed: options.seed,
        seconds: options.seconds..=2 * options.seconds,
        times: 1,
        skipped: options.skipped.clone(),
    };

    let closing = closing::Plan { seed: options.seed, restores, awaits_leaders: false };
    let at_end = play(&mut world, &recorder, options.job, &load, &schedule, &SIMULATED, closing);
    world.broken_invariants().into_iter().for_each(|broken| recorder.remark("world", Action::Invariant { broken }));
    let damage = world.damage_violations();
    // The logs can't be compared while an entry is unreadable.
    if at_end && !damage.is_empty() {
        damage.into_iter().for_each(|broken| recorder.remark("world", Action::Invariant { broken }));
    } else if at_end {
        world.into_logs()?.iter().for_each(|group| recorder.remark("world", group.compared()));
    }
    let history = recorder.into_history();
    let verdict = judge(&history);
    Ok(Outcome { history, verdict, took_ms: trace.now_ms() })
}

/// Every third seed has retention, so that a node that was down for seconds needs a snapshot. A queue has none, because
/// it frees its messages by itself.
fn load(seed: u64, job: Job) -> Load {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0x10ad);
    let partitions = rng.u32(1..=5);
    let window = rng.usize(1..=64);
    let kept = if job.is_queue() { KEPT_MESSAGES_OF_QUEUE } else { KEPT_MESSAGES };
    let keys = [1, 4, 32][fastrand::Rng::with_seed(seed ^ 0x0be7).usize(..3)];
    // At a slower rate, leaders are more often idle for so long that they must confirm their leadership.
    let tempo = [1, 4, 16][rng.usize(..3)];
    let busy_ms = rng.u64(2_000..=8_000);
    let has_lulls = seed >= LULLS_FROM;
    let is_queue = job == Job::Queue && seed >= QUEUES_FROM && fastrand::Rng::with_seed(seed ^ 0x1c).bool();
    Load {
        partitions,
        keep_messages: (seed.is_multiple_of(3) && !is_queue).then_some(kept),
        is_queue,
        keys: if job.is_queue() { keys } else { 0 },
        large_bytes: Load::LARGE_BYTES,
        window,
        burst: 1..=4,
        pause_ms: 5 * tempo..80 * tempo,
        lulls: has_lulls.then_some(Lulls { busy_ms, quiet_ms: 3 * busy_ms }),
        attempt_ms: if job == Job::Retries { 5..=30 } else { 3_000..=3_000 },
        snapshot_pause_ms: 200 * tempo..1_500 + 300 * tempo,
        snapshot_pause_each: if has_lulls { Duration::from_micros(500) } else { Duration::ZERO },
    }
}
