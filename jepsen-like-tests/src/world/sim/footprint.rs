//! [`Footprint`]: the state and the work of a simulated node.

use quorate_model::PartitionMachine;

use super::SimWorld;
use super::invariants::Invariants;

/// The size of a node's state, and the work that it has done so far.
#[derive(Clone, Copy, Debug)]
pub struct Footprint {
    /// The cluster map, and a checkpoint of each partition.
    pub state_bytes: u64,
    /// All rows of its disk.
    pub disk_bytes: u64,
    /// The log entries of the groups that exist.
    pub entries: u64,
    /// The syncs and reads of its disk.
    pub disk_operations: u64,
}

impl SimWorld {
    /// Measures a node that runs.
    #[must_use]
    pub fn footprint(&self, node: u64) -> Footprint {
        let groups = self.running.groups_of(node);
        let disk = &self.disk(node).disk;
        let checkpoints = groups.iter().filter_map(|group| group.look(PartitionMachine::checkpoint));
        let map = self.running.cluster_map().map(|map| map.encode());
        Footprint {
            state_bytes: checkpoints.chain(map).map(|it| it.len() as u64).sum(),
            disk_bytes: disk.bytes() as u64,
            entries: groups.iter().filter_map(|group| group.marks().last_index).sum(),
            disk_operations: self.syncs(node) + disk.reads(),
        }
    }

    /// Frees the record of all log entries by which Raft's invariants are checked, unless one is broken.
    pub fn forget_checked_entries(&mut self) {
        if self.invariants.broken().is_empty() {
            self.invariants = Invariants::default();
        }
    }
}
