//! Damages committed log entries on all machines at once, and follows their repair.

use bytes::Bytes;
use fastrand::Rng;
use quorate_model::{Replica, ReplicaId};
use quorate_storage::SimDisk;

use super::SimWorld;

/// Maximum number of a group's entries that one fault damages. A replica repairs one entry per round trip.
const ENTRIES_PER_GROUP_MAX: usize = 8;

/// The fewest replicas that a group has after any move.
const REPLICAS_KEPT: usize = 3;

/// One replica's damaged copy of an entry.
struct DamagedCopy {
    disk: SimDisk,
    replica: Replica,
    index: u64,
    /// The row before the damage.
    original: Bytes,
}

/// The damage of a run.
#[derive(Default)]
pub(super) struct Damage {
    unrepaired: Vec<DamagedCopy>,
    repaired: usize,
    /// Describes each copy that was replaced by different bytes.
    wrong: Vec<String>,
}

impl Damage {
    /// Looks which copies were repaired, or removed with their part of the log.
    pub(super) fn follow(&mut self) {
        self.unrepaired.retain(|copy| {
            match copy.disk.durable_entry(copy.replica.id, copy.index) {
                Some(Err(_)) => return true,
                None => {}
                Some(Ok(row)) if row == copy.original => self.repaired += 1,
                Some(Ok(_)) => self.wrong.push(format!("wrong repair: {}", copy.name())),
            }
            false
        });
    }
}

impl DamagedCopy {
    fn name(&self) -> String {
        format!("entry {} of replica {} on node {}", self.index, self.replica.id, self.replica.node)
    }
}

impl SimWorld {
    /// Damages some committed entries of every group. Each keeps a good copy among the replicas that know it to be
    /// committed. Returns the node of each damaged copy.
    pub fn damage_entries(&mut self, rng: &mut Rng) -> Vec<u64> {
        let Some(map) = self.running.cluster_map() else { return Vec::new() };
        let disks = self.kept.lock();
        let mut nodes = Vec::new();
        let present: Vec<u64> = self.machines.iter().map(|machine| machine.lock().number).collect();

        for group in map.groups() {
            // The good copy must be neither on a lost disk, nor on a replica that a move may delete.
            let stays = |replica: &&Replica| {
                let moves =
                    group.moving.is_some_and(|moving| [moving.joining, moving.leaving].contains(&Some(**replica)));
                !moves && present.contains(&replica.node.get())
            };
            let replicas = group
                .replicas
                .iter()
                .filter(stays)
                .filter_map(|replica| Some((*replica, disks.get(&replica.node.get())?)));
            let replicas: Vec<(Replica, &SimDisk)> = replicas.collect();

            // A drain shrinks a metadata group of five to three, and no new replica copies the entries.
            let good_copies = 1 + replicas.len().saturating_sub(REPLICAS_KEPT);
            for _ in 0..rng.usize(1..=ENTRIES_PER_GROUP_MAX) {
                let Some(index) = rng.choice(&replicas).and_then(|(replica, disk)| any_index(disk, replica.id, rng))
                else {
                    continue;
                };

                let copy = |(replica, disk): &(Replica, &SimDisk)| {
                    let original = disk.durable_entry(replica.id, index)?.ok()?;
                    let is_committed = disk.committed_entries(replica.id).contains(&index);
                    is_committed.then(|| DamagedCopy { disk: (*disk).clone(), replica: *replica, index, original })
                };
                let mut copies: Vec<DamagedCopy> = replicas.iter().filter_map(copy).collect();
                rng.shuffle(&mut copies);
                for copy in copies.into_iter().skip(good_copies) {
                    copy.disk.damage_entry(copy.replica.id, index);
                    nodes.push(copy.replica.node.get());
                    self.damage.unrepaired.push(copy);
                }
            }
        }
        nodes
    }

    /// Describes the copies that were repaired wrongly, or not yet.
    #[must_use]
    pub fn damage_violations(&self) -> Vec<String> {
        let Damage { unrepaired, wrong, .. } = &self.damage;
        let describe =
            |first: &DamagedCopy| format!("not repaired: {} copies, such as {}", unrepaired.len(), first.name());
        wrong.iter().cloned().chain(unrepaired.first().map(describe)).collect()
    }

    /// Whether any copy of an entry is still damaged.
    #[must_use]
    pub fn has_damaged_entries(&self) -> bool {
        !self.damage.unrepaired.is_empty()
    }

    /// How many damaged copies got their original bytes back so far.
    #[must_use]
    pub fn repaired_entries(&self) -> usize {
        self.damage.repaired
    }
}

/// Chooses a committed entry. It prefers the first and the last one, which a replica reads when it opens.
fn any_index(disk: &SimDisk, replica: ReplicaId, rng: &mut Rng) -> Option<u64> {
    let mut indices = disk.committed_entries(replica);
    match rng.u8(..6) {
        0 => indices.next(),
        1 => indices.next_back(),
        _ => (!indices.is_empty()).then(|| rng.u64(indices)),
    }
}
