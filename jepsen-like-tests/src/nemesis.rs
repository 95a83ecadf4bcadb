//! Fault injection, with one kind of fault per file. Each fault reports whether it took effect. A nemesis injects one
//! fault at a time. One nemesis for processes and one for the network run in parallel, so that nodes also crash during
//! partitions.

pub mod real;
pub mod sim;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use fastrand::Rng;

use crate::history::{Action, Op, Phase, Recorder};
use crate::world::World;

/// A machine loses its disk, and an operator replaces the old node with a new one.
pub const REPLACE: &str = "replace";

/// Faults that damage a node's files, which may cost it its whole database.
pub const DAMAGE: [&str; 3] = ["bit-flip", "truncated-file", "stale-file"];

/// Log entries are damaged on several nodes at once, and each keeps one good copy.
pub const DAMAGED_ENTRIES: &str = "damaged-entries";

/// A node's data directory is restored from an older copy, which costs the node its id.
pub const OLD_DIRECTORY: &str = "old-directory";

/// A node's wall clock is wrong.
pub const CLOCK: &str = "clock";

/// A node's syncs don't return.
pub const HUNG_DISK: &str = "hung-disk";

/// A node runs only in short bursts, as if it had too little processor time.
pub const STARVED: &str = "starved";

/// An active fault in a world `W`.
pub trait Fault<W> {
    /// Ends the fault. Returns whether it took effect: for example, whether packets between running nodes were dropped.
    ///
    /// # Errors
    /// If the fault cannot be undone.
    fn end(&mut self, world: &mut W) -> Result<bool, String>;

    /// Advances the fault; called at every step. Returns true to end it early.
    ///
    /// # Errors
    /// If the fault cannot be injected.
    fn advance(&mut self, _: &mut W) -> Result<bool, String> {
        Ok(false)
    }

    /// Describes the fault's effect. Called after [`Fault::end`].
    fn outcome(&self) -> String {
        String::new()
    }

    /// The partition whose leader the fault targets, if any.
    fn partition(&self) -> Option<u32> {
        None
    }
}

/// An active fault and its description.
pub type Begun<W> = (Box<dyn Fault<W>>, String);

/// Begins a fault.
pub type Begin<W> = fn(&mut W, &mut Rng) -> Result<Begun<W>, String>;

/// A kind of fault.
pub struct Kind<W> {
    /// Its name, on the command line and in histories.
    pub name: &'static str,
    /// Selects the nemesis that injects it.
    pub target: Target,
    /// Starts a fault of this kind.
    pub begin: Begin<W>,
    /// How long it lasts.
    pub lasts_ms: RangeInclusive<u64>,
    /// Whether a majority of nodes is unaffected.
    pub spares_majority: bool,
}

/// The target of a fault. Each has its own nemesis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Nodes, with their disks and clocks.
    Processes,
    /// The network between nodes and clients.
    Network,
}

impl Target {
    /// All targets.
    pub const ALL: [Self; Self::SORTS as usize] = [Self::Processes, Self::Network];

    const SORTS: u32 = 2;

    /// Returns the target of the fault with this number. The two nemeses use alternate numbers.
    #[must_use]
    pub fn of_fault(number: u32) -> Self {
        Self::ALL[(number % Self::SORTS) as usize]
    }
}

/// The faults of a run.
#[derive(Clone, Debug)]
pub struct Schedule<W> {
    /// Kinds of faults.
    pub kinds: Vec<Kind<W>>,
    /// The timing of faults.
    pub timing: Timing,
    /// The seed of each fault's parameters and targets.
    pub seed: u64,
    /// The minimum and maximum duration of the fault stage. After the minimum, it ends once every kind has taken
    /// effect.
    pub seconds: RangeInclusive<u64>,
    /// How often each kind is to take effect.
    pub times: u32,
    /// Numbers of faults to skip, which is how a failing run is shrunk.
    pub skipped: BTreeSet<u32>,
}

/// The timing and grouping of faults.
#[derive(Clone, Debug)]
pub struct Timing {
    /// Time between two faults.
    pub pause_ms: RangeInclusive<u64>,
    /// One in this many pauses is `quiet_ms` long; 0: none.
    pub quiet_one_in: u32,
    /// Length of a quiet period.
    pub quiet_ms: u64,
    /// Number of kinds in a group. The kinds of one group alternate before the next group starts.
    pub at_a_time: usize,
    /// How often each kind of a group is injected.
    pub rounds: usize,
    /// Whether a fault of a partition's leader outlasts its duration until the partition has acknowledged a new
    /// message. The old leader's return then can't hide a slow failover.
    pub awaits_failover: bool,
}

/// Injects faults of the given kinds, one at a time.
pub struct Nemesis<W> {
    kinds: Vec<Kind<W>>,
    /// Kinds that have not been in a group during this cycle.
    upcoming: Vec<Kind<W>>,
    /// The remaining faults of the current group.
    current_group: Vec<Kind<W>>,
    timing: Timing,
    /// Chooses kinds and times. Each fault has its own generator for its parameters.
    rng: Rng,
    seed: u64,
    /// The next fault's number. It advances by `step`, because the nemeses interleave their numbers.
    number: u32,
    step: u32,
    skipped: BTreeSet<u32>,
    recorder: Recorder,
    active: Option<Active<W>>,
    /// How often each kind took effect.
    effective: BTreeMap<&'static str, u32>,
    /// Consecutive faults of each kind that had no effect.
    ineffective: BTreeMap<&'static str, u32>,
    times: u32,
    next_ms: u64,
    is_in_overtime: bool,
}

/// After this many faults without effect, a kind waits for the next cycle, because it may be unable to take effect now.
const INEFFECTIVE_MAX: u32 = 4;

struct Active<W> {
    kind: Kind<W>,
    /// The event that was recorded at the start.
    action: Action,
    fault: Box<dyn Fault<W>>,
    op: Op,
    until_ms: u64,
    /// The index of the first event that [`Active::has_failed_over`] has yet to look at.
    next_event: usize,
}

impl<W> Active<W> {
    /// Whether the targeted partition has acknowledged a message that was published after the fault began. Each call
    /// looks only at new events. Always true for a fault that targets no partition.
    fn has_failed_over(&mut self, recorder: &Recorder) -> bool {
        let Some(targeted) = self.fault.partition() else { return true };
        let fault_op = self.op.number();
        let mut is_acknowledged = false;
        self.next_event = recorder.follow(self.next_event, |event| {
            let is_targeted = matches!(event.action, Action::Publish { partition, .. } if partition == targeted);
            is_acknowledged |= is_targeted && event.phase == Phase::Ok && event.op > fault_op;
        });
        is_acknowledged
    }
}

impl<W: World> Nemesis<W> {
    /// Creates the nemesis for `harm`. Its choices depend only on the schedule. The first fault comes after `from_ms`.
    #[must_use]
    pub fn new(target: Target, schedule: &Schedule<W>, from_ms: u64, recorder: Recorder) -> Self {
        let Schedule { kinds, timing, seed, skipped, times, .. } = schedule;
        // The random sequence must differ from those of the world and of the other nemesis.
        let seed = seed.rotate_left(32) ^ target as u64;
        let mut rng = Rng::with_seed(seed);
        let next_ms = from_ms + rng.u64(timing.pause_ms.clone());
        Self {
            kinds: kinds.iter().filter(|kind| kind.target == target).cloned().collect(),
            upcoming: Vec::new(),
            current_group: Vec::new(),
            timing: timing.clone(),
            rng,
            seed,
            number: target as u32,
            step: Target::SORTS,
            skipped: skipped.clone(),
            recorder,
            active: None,
            effective: BTreeMap::new(),
            ineffective: BTreeMap::new(),
            times: *times,
            next_ms,
            is_in_overtime: false,
        }
    }

    /// Begins or ends a fault if it is time to.
    ///
    /// # Errors
    /// If a fault cannot be injected or undone.
    pub fn act(&mut self, world: &mut W) -> Result<(), String> {
        let now_ms = world.now_ms();
        let is_over = match &mut self.active {
            None if now_ms >= self.next_ms && !self.kinds.is_empty() => return self.begin_fault(world),
            None => false,
            Some(active) if now_ms < active.until_ms => active.fault.advance(world)?,
            Some(active) => !self.timing.awaits_failover || active.has_failed_over(&self.recorder),
        };
        if is_over { self.end_fault(world) } else { Ok(()) }
    }

    fn begin_fault(&mut self, world: &mut W) -> Result<(), String> {
        let Some(kind) = self.next_kind() else { return Ok(()) };
        let number = self.number;
        self.number += self.step;
        let until_ms = world.now_ms() + self.rng.u64(kind.lasts_ms.clone());
        if self.skipped.contains(&number) {
            // Skipping a fault must not move the later ones.
            self.next_ms = until_ms + self.pause_ms();
            return Ok(());
        }
        let mut rng = Rng::with_seed(self.seed ^ u64::from(number).rotate_left(16));
        let spares_majority = kind.spares_majority && world.is_complete();
        let (fault, detail) = (kind.begin)(world, &mut rng).map_err(|error| format!("fault {}: {error}", kind.name))?;
        let action = Action::Fault {
            number,
            fault: kind.name.to_owned(),
            partition: fault.partition(),
            detail,
            spares_majority,
        };
        let op = self.recorder.invoke("nemesis", action.clone());
        self.active = Some(Active { kind, action, fault, op, until_ms, next_event: 0 });
        Ok(())
    }

    fn next_kind(&mut self) -> Option<Kind<W>> {
        if self.is_in_overtime {
            let mut missing: Vec<Kind<W>> = self.kinds.iter().filter(|kind| !self.has_covered(kind)).cloned().collect();
            if !missing.is_empty() {
                return Some(missing.swap_remove(self.rng.usize(..missing.len())));
            }
        }
        let Timing { at_a_time, rounds, .. } = self.timing;
        if self.current_group.is_empty() {
            if self.upcoming.is_empty() {
                self.upcoming.clone_from(&self.kinds);
                self.rng.shuffle(&mut self.upcoming);
            }
            let turn = self.upcoming.split_off(self.upcoming.len().saturating_sub(at_a_time));
            self.current_group = turn.iter().cycle().take(turn.len() * rounds).cloned().collect();
            // A single round is already shuffled.
            if rounds > 1 {
                self.rng.shuffle(&mut self.current_group);
            }
        }
        self.current_group.pop()
    }

    /// Whether every kind took effect as often as it should.
    pub fn has_covered_all(&self) -> bool {
        self.kinds.iter().all(|kind| self.has_covered(kind)) || !self.skipped.is_empty()
    }

    fn has_covered(&self, kind: &Kind<W>) -> bool {
        self.effective.get(kind.name).copied().unwrap_or(0) >= self.times
    }

    /// From now on, prefers the kinds that haven't taken effect often enough.
    pub fn begin_overtime(&mut self) {
        self.is_in_overtime = true;
    }

    fn pause_ms(&mut self) -> u64 {
        let Timing { pause_ms, quiet_one_in, quiet_ms, .. } = &self.timing;
        let quiet = *quiet_one_in > 0 && self.rng.u32(..*quiet_one_in) == 0;
        if quiet { *quiet_ms } else { self.rng.u64(pause_ms.clone()) }
    }

    /// Ends the active fault, if any.
    ///
    /// # Errors
    /// If the fault cannot be undone.
    pub fn end_fault(&mut self, world: &mut W) -> Result<(), String> {
        let Some(mut active) = self.active.take() else { return Ok(()) };
        let took_effect =
            active.fault.end(world).map_err(|error| format!("end of fault {}: {error}", active.kind.name))?;
        let phase = if took_effect { Phase::Ok } else { Phase::Fail };
        let outcome = active.fault.outcome();
        if let (Action::Fault { detail, .. }, false) = (&mut active.action, outcome.is_empty()) {
            *detail = format!("{detail}: {outcome}");
        }
        self.recorder.end(&active.op, phase, active.action);
        let ineffective = self.ineffective.entry(active.kind.name).or_default();
        if took_effect {
            *ineffective = 0;
            *self.effective.entry(active.kind.name).or_default() += 1;
        } else {
            *ineffective += 1;
            // Retries the fault at the end of the group. It may have targeted a node that was down.
            if !ineffective.is_multiple_of(INEFFECTIVE_MAX) {
                self.current_group.insert(0, active.kind);
            }
        }
        self.next_ms = world.now_ms() + self.pause_ms();
        Ok(())
    }
}

// Not derived, because that would require `W: Debug`. The same goes for `Clone`.
impl<W> fmt::Debug for Kind<W> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name)
    }
}

impl<W> Clone for Kind<W> {
    fn clone(&self) -> Self {
        Self { lasts_ms: self.lasts_ms.clone(), ..*self }
    }
}

/// Picks kinds by their names: `all`, `none`, `some`, which the seed picks, or names separated by commas.
///
/// A subset finds more bugs than all kinds at once, because faults also mask each other. This is swarm testing (Groce,
/// Zhang, Eide, Chen, Regehr, 2012).
///
/// # Errors
/// If a name is unknown. The message lists the known ones.
pub fn pick<W>(all: Vec<Kind<W>>, names: &str, seed: u64) -> Result<Vec<Kind<W>>, String> {
    match names {
        "all" => Ok(all),
        "some" => {
            let mut rng = Rng::with_seed(seed ^ 0x5a3e);
            let mut kinds = all;
            rng.shuffle(&mut kinds);
            kinds.truncate(rng.usize(SOME));
            Ok(kinds)
        }
        "none" => Ok(Vec::new()),
        names => {
            let find = |name: &str| {
                let known = all.iter().find(|kind| kind.name == name).cloned();
                known.ok_or_else(|| {
                    let known: Vec<&str> = all.iter().map(|kind| kind.name).collect();
                    format!("there is no fault {name:?}; there are {}", known.join(", "))
                })
            };
            names.split(',').map(find).collect()
        }
    }
}

/// Number of kinds that `some` selects.
const SOME: RangeInclusive<usize> = 2..=5;

/// Returns a random element.
pub(crate) fn any<T: Copy>(of: &[T], rng: &mut Rng) -> T {
    of[rng.usize(..of.len())]
}
