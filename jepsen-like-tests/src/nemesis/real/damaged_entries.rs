//! Kills the nodes, and flips bits in their log entries, so that each of these entries keeps one good copy. The nodes
//! must repair the others without exiting. The fault lasts until they have, so no other fault destroys a good copy.
//!
//! A node whose files another fault has damaged is left alone, and doesn't count as having a good copy.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use fastrand::Rng;

use super::{Begun, Nothing};
use crate::nemesis::Fault;
use crate::world::World as _;
use crate::world::real::RealWorld;

/// Time limit for all repairs, while the network has faults of its own.
const REPAIR_TIMEOUT_MS: u64 = 90_000;

/// The fault ends or fails before it reaches this duration.
pub(super) const LASTS_MS: RangeInclusive<u64> = 2 * REPAIR_TIMEOUT_MS..=2 * REPAIR_TIMEOUT_MS;

/// Time in which the scrubbers find all damage. A copy that isn't reported by then was removed by retention or a move.
const SCRUB_MS: u64 = 20_000;

const POLL_INTERVAL_MS: u64 = 500;

/// What a node logs for each repair.
const REPAIRED: &str = "repaired a damaged log entry";

struct DamagedEntries {
    /// The number of damaged copies on each node.
    damaged: BTreeMap<u64, usize>,
    repaired: usize,
    began_ms: u64,
    look_at_ms: u64,
    is_done: bool,
}

pub(super) fn begin(world: &mut RealWorld, rng: &mut Rng) -> Result<Begun, String> {
    if world.lacks_a_disk() || world.runs_older() {
        return Ok((Box::new(Nothing), "a node is still to be replaced or upgraded".to_owned()));
    }
    let nodes: Vec<u64> = world.nodes().into_iter().filter(|node| Some(*node) != world.damaged_node()).collect();
    nodes.iter().try_for_each(|node| world.kill(*node).map(drop))?;
    let damaged = world.damage_entries(&nodes, rng)?;
    nodes.iter().try_for_each(|node| world.start_scrubbing(*node))?;
    if damaged.is_empty() {
        return Ok((Box::new(Nothing), "no large entry is committed on all replicas".to_owned()));
    }
    let counts: Vec<String> = damaged.iter().map(|(node, copies)| format!("{copies} on node {node}")).collect();
    let fault = DamagedEntries { damaged, repaired: 0, began_ms: world.now_ms(), look_at_ms: 0, is_done: false };
    Ok((Box::new(fault), format!("damaged copies of entries: {}", counts.join(", "))))
}

impl DamagedEntries {
    fn count_repairs(&mut self, world: &RealWorld) {
        self.repaired = self.damaged.keys().map(|node| world.output(*node).matches(REPAIRED).count()).sum();
    }
}

impl Fault<RealWorld> for DamagedEntries {
    fn advance(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        if world.now_ms() < self.look_at_ms {
            return Ok(false);
        }
        // A node logs a repair before it is durable. The next poll is late enough for the next fault to crash it.
        if self.is_done {
            return Ok(true);
        }
        self.look_at_ms = world.now_ms() + POLL_INTERVAL_MS;
        self.count_repairs(world);
        let elapsed_ms = world.now_ms() - self.began_ms;
        let damaged = self.damaged.values().sum::<usize>();
        self.is_done = (self.repaired >= damaged || elapsed_ms > SCRUB_MS)
            && self.damaged.keys().all(|node| world.unreadable_entries(*node) == Some(0));
        if !self.is_done && elapsed_ms > REPAIR_TIMEOUT_MS {
            let listed = BTreeMap::from_iter(self.damaged.keys().map(|node| (node, world.unreadable_entries(*node))));
            return Err(format!(
                "{} of {damaged} damaged copies were repaired in {elapsed_ms} ms; unreadable by node: {listed:?}",
                self.repaired
            ));
        }
        Ok(false)
    }

    fn end(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        self.count_repairs(world);
        Ok(self.repaired > 0)
    }

    fn outcome(&self) -> String {
        format!("{} repaired", self.repaired)
    }
}
