//! A node's data directory is restored from an older copy, like a volume from its snapshot. The node must notice that
//! and exit. It is then restarted with `cluster.replace_damaged_disk`, and joins as a new node.
//!
//! Only a step back that a peer has seen can be detected (docs/design/membership.md). So the node is restarted after
//! the copy, and the copy is restored once every peer has seen the new process.

use std::ops::RangeInclusive;

use fastrand::Rng;
use quorate_client::NodeId;

use super::{Begun, Nothing, any_node};
use crate::nemesis::Fault;
use crate::world::World as _;
use crate::world::real::RealWorld;

/// Time limit for the restored node to exit, while the network has faults of its own.
const DETECTION_TIMEOUT_MS: u64 = 45_000;

/// The fault's maximum duration.
pub(super) const LASTS_MS: RangeInclusive<u64> = 2 * DETECTION_TIMEOUT_MS..=2 * DETECTION_TIMEOUT_MS;

const POLL_INTERVAL_MS: u64 = 500;

/// Polls at which all peers must reach the new process. They span more than the failure detection timeout, so the peers
/// have received heartbeats.
const POLLS_SEEN: u32 = 4;

enum Stage {
    /// The node is down, until all peers have noticed.
    Copied,
    /// The node runs on its current directory. All peers reached it in this many consecutive polls.
    Running { seen: u32 },
    /// The node runs on the copy.
    Restored { at_ms: u64 },
    /// The node has exited, and is being replaced.
    Detected,
}

struct OldDirectory {
    machine: u64,
    node: NodeId,
    stage: Stage,
    look_at_ms: u64,
}

pub(super) fn begin(world: &mut RealWorld, rng: &mut Rng) -> Result<Begun, String> {
    let machine = world.damaged_node().unwrap_or_else(|| any_node(world, rng));
    let Some(node) = world.node_id(machine).filter(|_| !world.lacks_a_disk() && !world.runs_older()) else {
        return Ok((Box::new(Nothing), "a node is still to be started, replaced or upgraded".to_owned()));
    };
    world.kill(machine)?;
    world.quarantine_database(machine)?;
    let fault = OldDirectory { machine, node, stage: Stage::Copied, look_at_ms: 0 };
    Ok((Box::new(fault), format!("the data directory of node {node} on machine {machine} was copied")))
}

impl Fault<RealWorld> for OldDirectory {
    fn advance(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        if world.now_ms() < self.look_at_ms {
            return Ok(false);
        }
        self.look_at_ms = world.now_ms() + POLL_INTERVAL_MS;
        let Self { machine, node, .. } = *self;
        match self.stage {
            Stage::Copied if world.all_peers_agree(machine, node, false) => {
                world.start(machine)?;
                self.stage = Stage::Running { seen: 0 };
            }
            Stage::Copied => {}
            // Earlier damage to its files has cost the node its database.
            Stage::Running { .. } if world.node_id(machine) != Some(node) || world.lacks_a_disk() => return Ok(true),
            Stage::Running { seen: POLLS_SEEN } => {
                world.restore_older_copy(machine, node)?;
                self.stage = Stage::Restored { at_ms: world.now_ms() };
            }
            Stage::Running { seen } => {
                let seen = if world.all_peers_agree(machine, node, true) { seen + 1 } else { 0 };
                self.stage = Stage::Running { seen };
            }
            Stage::Restored { .. } if world.has_left(machine, node) => self.stage = Stage::Detected,
            Stage::Restored { at_ms } if world.now_ms() > at_ms + DETECTION_TIMEOUT_MS => {
                return Err(format!("node {node} keeps running on an older copy of its data directory"));
            }
            Stage::Restored { .. } => {}
            Stage::Detected => return Ok(world.has_replaced(node)),
        }
        Ok(false)
    }

    fn end(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        if matches!(self.stage, Stage::Copied) {
            world.start(self.machine)?;
        }
        Ok(matches!(self.stage, Stage::Restored { .. } | Stage::Detected))
    }

    fn outcome(&self) -> String {
        match self.stage {
            Stage::Copied | Stage::Running { .. } => "not restored",
            Stage::Restored { .. } => "restored",
            Stage::Detected => "restored and detected",
        }
        .to_owned()
    }
}
