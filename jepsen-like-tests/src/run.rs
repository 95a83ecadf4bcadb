//! Drives one run: load with faults, load without faults, final reads, closing checks, and the verdict.

mod closing;
pub mod real;
pub mod sim;

use crate::checker::{Expected, Verdict};
use crate::history::{Action, History, Recorder};
use crate::nemesis::{DAMAGE, DAMAGED_ENTRIES, Kind, Nemesis, OLD_DIRECTORY, REPLACE, Schedule, Target};
use crate::workload::log::Load;
use crate::workload::{Job, RunState, Stage, administrator, misbehaving, operator};
use crate::world::World;

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The clients' requests and responses.
    pub history: History,
    /// The checkers' verdict.
    pub verdict: Verdict,
    /// The run's duration.
    pub took_ms: u64,
}

/// The durations and time limits of a run's stages.
struct Pace {
    /// Longest time for the nodes to start and the topic to be created.
    set_up_ms: u64,
    /// Load before the first fault, so that a disk that fakes syncs loses messages, and not only the topic.
    undisturbed_ms: u64,
    /// Time in which clients work without faults.
    calm_ms: u64,
    /// Time limit for clients to finish their requests.
    drain_ms: u64,
    /// Time limit for the final reads.
    final_ms: u64,
    /// Time for the last entries to reach all replicas.
    rest_ms: u64,
    /// Whether the extra time after a run's duration goes only to faults that have not taken effect. Simulated time is
    /// cheap enough to wait for their turn.
    hurries: bool,
}

/// The times of a simulation.
const SIMULATED: Pace = Pace {
    set_up_ms: 60_000,
    undisturbed_ms: 1_000,
    calm_ms: 6_000,
    drain_ms: 40_000,
    final_ms: 180_000,
    rest_ms: 5_000,
    hurries: false,
};

/// The times of a real cluster, where processes start slowly and logs are a thousand times longer. `calm_ms` equals the
/// progress checker's limit, so that a partition that recovers just in time is seen. The drain may include copying a
/// lost disk's data on a busy machine.
const REAL: Pace = Pace {
    set_up_ms: 60_000,
    undisturbed_ms: 2_000,
    calm_ms: 15_000,
    drain_ms: 300_000,
    final_ms: 600_000,
    rest_ms: 5_000,
    hurries: true,
};

/// What a run must cover.
fn expected<W: World>(world: &W, job: Job, kinds: &[Kind<W>], load: &Load) -> Expected {
    let faults = kinds.iter().map(|kind| kind.name.to_owned()).collect();
    let moves = operator::has_work(world.access().nodes().len());
    Expected { faults, moves, misbehaving: world.misbehaving_client().is_some(), ..job.expected(load) }
}

/// Runs the workload under faults. Returns false if the run was aborted, and records why.
fn play<W: World>(
    world: &mut W,
    recorder: &Recorder,
    job: Job,
    load: &Load,
    schedule: &Schedule<W>,
    pace: &Pace,
    closing: closing::Plan,
) -> bool {
    let course = RunState::new(recorder.clone(), world.access());
    let loses_data = |name| [REPLACE, DAMAGED_ENTRIES, OLD_DIRECTORY].contains(&name) || DAMAGE.contains(&name);
    let disks_are_lost = schedule.kinds.iter().any(|kind| loses_data(kind.name));
    operator::start(world, &course, disks_are_lost);
    administrator::start(world, &course);
    job.start(world, &course, load);
    if let Some((servers, connector)) = world.misbehaving_client() {
        misbehaving::start(world, &course, servers, connector);
    }
    recorder.remark("run", Action::Plan(expected(world, job, &schedule.kinds, load)));
    let followed = run_stages(world, &course, schedule, pace)
        .and_then(|()| closing::run(world, course.access().clone(), recorder, closing))
        .and_then(|()| rest(world, pace));
    if let Err(what) = &followed {
        recorder.remark("world", Action::Broken { what: what.clone() });
    }
    followed.is_ok()
}

/// Advances the run through its stages.
fn run_stages<W: World>(world: &mut W, course: &RunState, schedule: &Schedule<W>, pace: &Pace) -> Result<(), String> {
    step_until(world, pace.set_up_ms, "the topic is not there", |_| course.stage() >= Stage::Faults)?;

    let [healed_at, at_last] =
        [schedule.seconds.start(), schedule.seconds.end()].map(|seconds| world.now_ms() + seconds * 1_000);
    let from_ms = world.now_ms() + pace.undisturbed_ms;
    let mut nemeses = Target::ALL.map(|target| Nemesis::new(target, schedule, from_ms, course.recorder().clone()));
    let covered = |nemeses: &[Nemesis<W>]| nemeses.iter().all(Nemesis::has_covered_all);
    while world.now_ms() < healed_at || (!covered(&nemeses) && world.now_ms() < at_last) {
        if pace.hurries && world.now_ms() >= healed_at {
            nemeses.iter_mut().for_each(Nemesis::begin_overtime);
        }
        nemeses.iter_mut().try_for_each(|nemesis| nemesis.act(world))?;
        world.step()?;
    }
    nemeses.iter_mut().try_for_each(|nemesis| nemesis.end_fault(world))?;
    course.recorder().remark("nemesis", Action::Healed);
    course.enter(Stage::Calm);
    let drained_from = world.now_ms() + pace.calm_ms;
    step_until(world, pace.calm_ms + 1_000, "time stands still", |world| world.now_ms() >= drained_from)?;

    course.enter(Stage::Drain);
    step_until(world, pace.drain_ms, "clients don't finish", |_| course.at_work().is_empty())
        .map_err(|why| format!("{why}: {}", course.at_work().join(", ")))?;

    course.enter(Stage::Final);
    let deadline = world.now_ms() + pace.final_ms;
    while !world.step()? {
        if world.now_ms() > deadline {
            return Err(format!("{} ms were not enough to read what is left", pace.final_ms));
        }
    }
    Ok(())
}

/// Waits until the replicas have caught up. Leaderships may still be moving back to their preferred nodes.
fn rest(world: &mut impl World, pace: &Pace) -> Result<(), String> {
    let latest = world.now_ms() + pace.final_ms;
    let mut rested_at = world.now_ms() + pace.rest_ms;
    while world.now_ms() < rested_at {
        world.step()?;
        if !world.is_at_rest() {
            if world.now_ms() > latest {
                return Err(format!("the replicas have not caught up after {} ms", pace.final_ms));
            }
            rested_at = world.now_ms() + pace.rest_ms;
        }
    }
    Ok(())
}

fn step_until<W: World>(
    world: &mut W,
    limit_ms: u64,
    complaint: &str,
    done: impl Fn(&W) -> bool,
) -> Result<(), String> {
    let deadline = world.now_ms() + limit_ms;
    while !done(world) {
        if world.now_ms() > deadline {
            return Err(format!("{complaint} after {limit_ms} ms"));
        }
        world.step()?;
    }
    Ok(())
}
