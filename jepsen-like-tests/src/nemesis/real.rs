//! Faults of real clusters. A fault is skipped if the machine lacks something that it needs.

mod clock;
mod close;
mod damage;
mod damaged_entries;
mod delay;
mod flapping;
mod full_disk;
mod io_error;
mod kill;
mod leader;
mod loss;
mod memory;
mod old_directory;
mod partition;
mod pause;
mod power;
mod refusal;
mod replace;
mod reset;
mod rolling;
mod slow_disk;
mod upgrade;

pub use close::close;
pub use upgrade::upgrade;

use super::{Begin, DAMAGE, DAMAGED_ENTRIES, Fault, HUNG_DISK, OLD_DIRECTORY, REPLACE, STARVED, Target, any};
use crate::world::real::{Host, Link, Need, RealWorld};

type Begun = super::Begun<RealWorld>;
type Kind = super::Kind<RealWorld>;

/// Returns the available kinds, and the unavailable ones with the reason.
#[must_use]
pub fn kinds(host: &Host) -> (Vec<Kind>, Vec<(&'static str, String)>) {
    let mut kinds = Vec::new();
    let mut missing = Vec::new();
    for (needs, kind) in table() {
        match needs.iter().find_map(|need| host.lacks(*need)) {
            None => kinds.push(kind),
            Some(why) => missing.push((kind.name, why)),
        }
    }
    (kinds, missing)
}

/// Every kind of fault, with what it needs.
fn table() -> Vec<(&'static [Need], Kind)> {
    let of = |target| {
        move |name, begin: Begin<RealWorld>, lasts_ms| Kind { name, target, begin, lasts_ms, spares_majority: false }
    };
    let process = of(Target::Processes);
    let network = of(Target::Network);
    let minority = |name, begin, lasts_ms| Kind { spares_majority: true, ..process(name, begin, lasts_ms) };
    let [flip, truncate, stale] = DAMAGE;
    const STRACE: &[Need] = &[Need::Root, Need::Program("strace")];

    vec![
        (&[], minority("kill", |world, rng| of_one(world, rng, kill::begin), 100..=8_000)),
        (&[], minority("kill-minority", |world, rng| of_minority(world, rng, kill::begin), 100..=6_000)),
        (&[], process("kill-all", |world, _| of_all(world, kill::begin), 100..=3_000)),
        (&[], process("pause", pause::begin_any, 100..=8_000)),
        (&[], minority("kill-leader", |world, rng| leader::begin(world, rng, kill::begin), leader::LASTS_MS)),
        (&[], minority("pause-leader", |world, rng| leader::begin(world, rng, pause::begin), leader::LASTS_MS)),
        (&[], minority("rolling", rolling::begin, 90_000..=90_000)),
        (&[], minority(REPLACE, replace::begin, 1_000..=30_000)),
        (&[Need::Disk], minority("power", |world, rng| of_one(world, rng, power::begin), 100..=6_000)),
        (&[Need::Disk], minority("power-minority", |world, rng| of_minority(world, rng, power::begin), 100..=5_000)),
        (&[Need::Disk], process("power-all", |world, _| of_all(world, power::begin), 100..=2_000)),
        (&[Need::Disk], minority("full-disk", full_disk::begin, 20_000..=20_000)),
        (STRACE, minority("io-error", io_error::begin, 8_000..=8_000)),
        (STRACE, minority("slow-disk", slow_disk::begin, 2_000..=10_000)),
        (STRACE, minority(HUNG_DISK, slow_disk::begin_hang, 4_000..=25_000)),
        (&[], minority(STARVED, pause::begin_starved, 4_000..=20_000)),
        (&[], minority(flip, damage::begin_flip, 3_000..=6_000)),
        (&[], minority(truncate, damage::begin_truncate, 3_000..=6_000)),
        (&[], minority(stale, damage::begin_stale, 3_000..=6_000)),
        (&[], process(DAMAGED_ENTRIES, damaged_entries::begin, damaged_entries::LASTS_MS)),
        (&[], minority(OLD_DIRECTORY, old_directory::begin, old_directory::LASTS_MS)),
        (&[Need::MemoryGroups], minority("memory", memory::begin, 4_000..=10_000)),
        (&[Need::FakeClock], minority("clock", clock::begin, 4_000..=10_000)),
        (&[Need::Network], network("partition", partition::begin, 500..=8_000)),
        (&[Need::Network], network("one-way", partition::begin_one_way, 500..=8_000)),
        (&[Need::Network], network("clients", partition::begin_clients, 500..=8_000)),
        (
            &[Need::Network],
            Kind { spares_majority: true, ..network("isolate-leader", begin_isolated_leader, leader::LASTS_MS) },
        ),
        (&[Need::Network], network("flapping", flapping::begin, 2_000..=10_000)),
        (&[Need::Network], network("loss", loss::begin, 2_000..=10_000)),
        (&[Need::Network, Need::Program("ethtool")], network("delay", delay::begin, 2_000..=10_000)),
        (&[Need::Network, Need::Program("ss")], network("reset", reset::begin, 2_000..=8_000)),
    ]
}

/// Begins a fault of several nodes at once.
type BeginOf = fn(&mut RealWorld, Vec<u64>) -> Result<Begun, String>;

fn of_one(world: &mut RealWorld, rng: &mut fastrand::Rng, begin: BeginOf) -> Result<Begun, String> {
    let node = any_node(world, rng);
    begin(world, vec![node])
}

fn of_minority(world: &mut RealWorld, rng: &mut fastrand::Rng, begin: BeginOf) -> Result<Begun, String> {
    let nodes = any_minority(world, rng);
    begin(world, nodes)
}

fn of_all(world: &mut RealWorld, begin: BeginOf) -> Result<Begun, String> {
    let nodes = world.nodes();
    begin(world, nodes)
}

fn begin_isolated_leader(world: &mut RealWorld, rng: &mut fastrand::Rng) -> Result<Begun, String> {
    leader::begin(world, rng, |world, nodes| partition::begin_isolated(world, &nodes))
}

/// A fault that found no target.
struct Nothing;

impl Fault<RealWorld> for Nothing {
    fn advance(&mut self, _: &mut RealWorld) -> Result<bool, String> {
        Ok(true)
    }

    fn end(&mut self, _: &mut RealWorld) -> Result<bool, String> {
        Ok(false)
    }
}

/// Returns a random node.
fn any_node(world: &RealWorld, rng: &mut fastrand::Rng) -> u64 {
    any(&world.nodes(), rng)
}

/// Returns a random minority of the maximum size.
fn any_minority(world: &RealWorld, rng: &mut fastrand::Rng) -> Vec<u64> {
    let mut nodes = world.nodes();
    rng.shuffle(&mut nodes);
    nodes.truncate((nodes.len() - 1) / 2);
    nodes
}

/// All nodes but one.
fn others(world: &RealWorld, node: u64) -> Vec<u64> {
    world.nodes().into_iter().filter(|other| *other != node).collect()
}

/// Returns the links between two sets of hosts, in both directions.
fn links_between(left: &[u64], right: &[u64]) -> Vec<Link> {
    left.iter().flat_map(|a| right.iter().flat_map(|b| [(*a, *b), (*b, *a)])).collect()
}
