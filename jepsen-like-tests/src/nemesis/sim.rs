//! Faults of the simulated world.

mod blackout;
mod clock;
mod crash;
mod damaged_entries;
mod flapping;
mod hold;
mod one_way;
mod partition;
mod power;
mod replace;
mod restart;
mod slow_disk;
mod starved;

use super::{CLOCK, DAMAGED_ENTRIES, HUNG_DISK, REPLACE, STARVED, Target, any};
use crate::world::sim::SimWorld;

type Begun = super::Begun<SimWorld>;
type Kind = super::Kind<SimWorld>;

/// Every kind of fault.
#[must_use]
pub fn kinds() -> Vec<Kind> {
    let of = |target| move |name, begin, lasts_ms| Kind { name, target, begin, lasts_ms, spares_majority: false };
    let process = of(Target::Processes);
    let network = of(Target::Network);
    let minority = |name, begin, lasts_ms| Kind { spares_majority: true, ..process(name, begin, lasts_ms) };
    vec![
        minority("crash", crash::begin, 20..=3_000),
        minority("restart", restart::begin, restart::LONGEST_MS..=restart::LONGEST_MS),
        minority("power", power::begin, 20..=4_000),
        minority(REPLACE, replace::begin, 500..=20_000),
        process("blackout", blackout::begin, 20..=1_000),
        minority("slow-disk", slow_disk::begin, 500..=4_000),
        minority(CLOCK, clock::begin, 500..=10_000),
        process(DAMAGED_ENTRIES, damaged_entries::begin, 500..=6_000),
        network("partition", partition::begin, 200..=5_000),
        network("one-way", one_way::begin, 200..=5_000),
        network("flapping", flapping::begin, 1_000..=6_000),
        network("hold", hold::begin, 100..=3_000),
        minority(HUNG_DISK, slow_disk::begin_hang, 2_000..=20_000),
        Kind { spares_majority: true, ..network(STARVED, starved::begin, 2_000..=12_000) },
    ]
}

/// Returns a random node.
fn any_node(world: &SimWorld, rng: &mut fastrand::Rng) -> u64 {
    any(world.nodes(), rng)
}

/// All nodes but one.
fn all_but(world: &SimWorld, node: u64) -> Vec<u64> {
    world.nodes().iter().copied().filter(|other| *other != node).collect()
}
