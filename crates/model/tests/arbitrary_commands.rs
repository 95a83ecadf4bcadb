//! Both state machines apply arbitrary commands in reachable states. No command may panic, all replicas must agree, and
//! every state must round-trip through its checkpoint.
//!
//! The tests fail if a command tag or a [`MetaCommand`](quorate_model::MetaCommand) variant is never accepted, or if a
//! variant of any enum within a command is never applied. So a new command can't be left out.
//!
//! For a long run, set the seed and the number of commands:
//! `ARBITRARY_COMMANDS=7:1000000 cargo xtask test model arbitrary_commands`.

mod extremes;
mod generator;
mod kafka;
mod metadata;
mod partition;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use quorate_model::coordinator::CoordinatorEntry;
use quorate_model::level::command_level;
use quorate_model::{Command, Machine, MachineKind, PartitionCommand, Reply};

use self::generator::{Generator, Variant};
use crate::mutations::damage;

const VARIABLE: &str = "ARBITRARY_COMMANDS";
const SEED_DEFAULT: u64 = 1;
const CASES_DEFAULT: u64 = 5_000;
/// Maximum number of cases in a run. A run exceeds its requested number until it has covered every command.
const CASES_FOR_COVERAGE_MAX: u64 = 50_000;

#[test]
fn a_partition_applies_or_rejects_every_command() {
    run(0..=127, partition::history);
}

#[test]
fn the_metadata_group_applies_or_rejects_every_command() {
    run(128..=255, metadata::history);
}

/// Calls `history` repeatedly. Each call applies commands with these `tags` to a new state machine.
fn run(tags: RangeInclusive<u8>, history: fn(&mut Run)) {
    let (seed, cases) = settings();
    let mut run = Run {
        seed,
        cases: 0,
        generator: Generator::new(seed),
        applied: BTreeSet::new(),
        accepted: BTreeSet::new(),
        accepted_tags: BTreeSet::new(),
    };
    while run.cases < cases || (run.cases < CASES_FOR_COVERAGE_MAX && !run.uncovered(tags.clone()).is_empty()) {
        history(&mut run);
    }
    assert_eq!(run.uncovered(tags), [""; 0], "the generator must produce these; seed {seed}");
}

#[allow(clippy::disallowed_methods, reason = "only the model itself must not read the environment")]
fn settings() -> (u64, u64) {
    let Ok(text) = std::env::var(VARIABLE) else { return (SEED_DEFAULT, CASES_DEFAULT) };
    let parsed = text.split_once(':').and_then(|(seed, cases)| Some((seed.parse().ok()?, cases.parse().ok()?)));
    parsed.unwrap_or_else(|| panic!("{VARIABLE} is {text:?}; expected SEED:CASES, such as 7:1000000"))
}

/// One test run: the source of its commands, and what they have covered.
struct Run {
    seed: u64,
    cases: u64,
    generator: Generator,
    /// Enum variants in undamaged commands that were applied, whatever the reply.
    applied: BTreeSet<Variant>,
    /// Enum variants in undamaged commands that succeeded.
    accepted: BTreeSet<Variant>,
    accepted_tags: BTreeSet<u8>,
}

impl Run {
    /// Applies a command, and sometimes a damaged copy before it. Returns whether the command succeeded.
    fn apply(&mut self, group: &mut Group, command: &Command) -> bool {
        let encoded = command.encode();
        let variants = self.generator.take_variants();
        if self.generator.one_in(4) {
            let damaged = damage(&encoded, self.generator.numbers());
            self.apply_encoded(group, &damaged.into());
        }
        let is_accepted = is_success(&self.apply_encoded(group, &encoded));
        self.applied.extend(&variants);
        if is_accepted {
            self.accepted.extend(variants);
            self.accepted_tags.insert(encoded[0]);
        }
        is_accepted
    }

    fn apply_encoded(&mut self, group: &mut Group, command: &Bytes) -> Reply {
        self.cases += 1;
        catch_unwind(AssertUnwindSafe(|| group.apply(command))).unwrap_or_else(|_| {
            panic!("{VARIABLE}={}:{} fails at {:?}", self.seed, self.cases, Command::decode(command))
        })
    }

    fn uncovered(&self, tags: RangeInclusive<u8>) -> Vec<String> {
        let tags = tags.filter(|tag| command_level(&[*tag]) != u32::MAX && !self.accepted_tags.contains(tag));
        let variants = self.generator.known_variants().filter(|variant| {
            let covered = if variant.0 == "MetaCommand" { &self.accepted } else { &self.applied };
            !covered.contains(variant)
        });
        let variants = variants.map(|(name, variant)| format!("{name}::{variant}"));
        tags.map(|tag| format!("tag {tag}")).chain(variants).collect()
    }
}

/// Two replicas of a state machine. One of them restarts from its checkpoint after every command.
///
/// A restart counts the metadata's totals again, rebuilds its indexes, and prunes at the next change. So the comparison
/// of the replicas also finds a wrong running total, and a command that forgets to request pruning.
struct Group {
    machine: Machine,
    restarted: Machine,
    index: u64,
}

impl Group {
    fn new(kind: MachineKind) -> Self {
        Self { machine: Machine::new(kind), restarted: Machine::new(kind), index: 0 }
    }

    fn apply(&mut self, command: &Bytes) -> Reply {
        self.index += 1;
        self.check_coordinator_steps(command);
        let applied = self.machine.apply(self.index, command);
        assert_eq!(self.restarted.apply(self.index, command), applied, "the replicas' results differ");
        assert_eq!(Reply::decode(&applied.reply.encode()).as_ref(), Ok(&applied.reply));
        self.restarted = Machine::restore(self.machine.kind(), &self.restarted.checkpoint()).unwrap();
        assert_eq!(self.restarted, self.machine, "the restarted replica has another state");
        match &self.machine {
            Machine::Partition(machine) => {
                assert_eq!(machine.check_invariants(), Ok(()));
                partition::read(machine);
            }
            Machine::Meta(machine) => metadata::read(machine, &applied),
        }
        applied.reply
    }

    /// Applies a coordinator's commands one by one to a copy, and checks each step. Comparing only the states before
    /// and after the whole entry wouldn't work, because a consumer group may end and begin again within it.
    fn check_coordinator_steps(&self, command: &Bytes) {
        let Some(machine) = self.machine.as_partition() else { return };
        let Ok(PartitionCommand::Coordinate(entry)) = PartitionCommand::decode(command) else { return };
        let mut coordinator = machine.coordinator().clone();
        for command in entry.commands {
            let before = coordinator.clone();
            coordinator.apply(self.index, CoordinatorEntry { commands: vec![command], ..entry });
            assert_eq!(coordinator.check_step(&before), Ok(()));
        }
    }
}

fn is_success(reply: &Reply) -> bool {
    match reply {
        Reply::Refused(_) => false,
        Reply::LogStart(_) | Reply::Seeked(_) | Reply::Released(_) | Reply::Coordinated(_) => true,
        Reply::Partition(outcome) => outcome.is_ok(),
        Reply::Meta(outcome) => outcome.is_ok(),
        Reply::Subscription(outcome) => outcome.is_ok(),
        Reply::Deleted(outcome) => outcome.is_ok(),
        Reply::CleanedUp(is_accepted) => *is_accepted,
        Reply::Transacted(outcome) => outcome.is_ok(),
        Reply::GroupCommitted(outcome) => outcome.is_ok(),
    }
}
