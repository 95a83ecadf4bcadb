//! Balances the bytes of replicas, and keeps them off nearly full disks (docs/design/placement.md).

use std::collections::{BTreeMap, BTreeSet};

use super::{Movable, Plan};
use crate::ids::{GroupId, NodeId};

/// A node gives up replicas when it exceeds its share of all bytes by a quarter of that share plus this many bytes. It
/// takes a replica that evens out the numbers of replicas only up to half of that excess, so that one move doesn't
/// cause another.
const EXCESS_BYTES: u64 = 256 << 20;
/// A replica of up to this size may move to a node even if that node has more than its share of all bytes.
const SMALL_BYTES: u64 = 1 << 20;
/// A disk counts as nearly full if less than this percentage of it is free.
const FREE_PERCENT_MIN: u64 = 10;

/// The sizes and the activity that nodes have reported. A Raft group without a reported size counts as empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// The bytes of one replica of each group.
    pub groups: BTreeMap<GroupId, u64>,
    /// The disk of each node.
    pub disks: BTreeMap<NodeId, Disk>,
    /// The groups whose size has changed lately.
    pub written: BTreeSet<GroupId>,
    /// The groups that may move for the sake of balance.
    pub movable: Movable,
}

/// A node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disk {
    /// The size of the disk.
    pub bytes: u64,
    /// The free space on the disk.
    pub free_bytes: u64,
}

/// The bytes of each node after the steps planned so far.
pub(super) struct PlannedBytes<'a> {
    sizes: &'a Sizes,
    nodes: BTreeMap<NodeId, NodeBytes>,
}

#[derive(Clone, Copy, Default)]
struct NodeBytes {
    /// The size of all replicas that the node will hold.
    held: u64,
    /// The part of `held` that isn't on the disk yet, because its replicas are still to be moved here.
    arriving: u64,
    /// The bytes that the node should hold, in proportion to the size of its disk.
    share: u64,
}

impl NodeBytes {
    fn allowed_excess(self) -> u64 {
        self.share / 4 + EXCESS_BYTES
    }

    fn has_room_for(self, bytes: u64) -> bool {
        self.held + bytes <= self.share + self.allowed_excess() / 2
    }
}

impl<'a> PlannedBytes<'a> {
    pub(super) fn new(sizes: &'a Sizes) -> Self {
        Self { sizes, nodes: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, node: NodeId, bytes: u64, is_arriving: bool) {
        let node = self.nodes.entry(node).or_default();
        node.held += bytes;
        node.arriving += if is_arriving { bytes } else { 0 };
    }

    pub(super) fn remove(&mut self, node: NodeId, bytes: u64) {
        self.nodes.entry(node).or_default().held -= bytes;
    }

    /// Computes the share of each `open` node. The disks count as equally large unless the sizes of all are known.
    pub(super) fn divide(&mut self, open: &BTreeSet<NodeId>) {
        let disks: Option<Vec<u128>> = open.iter().map(|node| Some(self.disk(*node)?.bytes.into())).collect();
        let weights = disks.unwrap_or_else(|| vec![1; open.len()]);
        let all = self.nodes.values().map(|it| u128::from(it.held)).sum::<u128>();
        let sum = weights.iter().sum::<u128>();
        for (node, weight) in open.iter().zip(weights) {
            self.nodes.entry(*node).or_default().share = u64::try_from(all * weight / sum).unwrap_or(u64::MAX);
        }
    }

    /// Whether a replica of this size may move to `destination` to even out the numbers of replicas.
    pub(super) fn fits(&self, bytes: u64, source: NodeId, destination: NodeId) -> bool {
        (bytes <= SMALL_BYTES || self.of(destination).has_room_for(bytes)) && self.has_space(bytes, source, destination)
    }

    /// Whether a node has more than its share, or a nearly full disk.
    pub(super) fn is_crowded(&self, node: NodeId) -> bool {
        self.of(node).held > self.of(node).share || self.crowding(node, 0).0
    }

    /// Whether a replica would leave a node's disk nearly full, and whether it would exceed the node's share.
    pub(super) fn crowding(&self, node: NodeId, bytes: u64) -> (bool, bool) {
        let is_full = self.free_percent(node, bytes).is_some_and(|free| free < FREE_PERCENT_MIN);
        (is_full, bytes > SMALL_BYTES && !self.of(node).has_room_for(bytes))
    }

    /// Whether the destination's disk can take a replica. If it would be nearly full, it takes one only from a disk
    /// that is about as full.
    fn has_space(&self, bytes: u64, source: NodeId, destination: NodeId) -> bool {
        let least = self.free_percent(source, 0).map_or(FREE_PERCENT_MIN, |free| free.saturating_sub(1));
        self.free_percent(destination, bytes).is_none_or(|free| free >= least.min(FREE_PERCENT_MIN))
    }

    /// The percentage of a node's disk that is free after the planned moves and `more` bytes; `None` if the disk is
    /// unknown.
    fn free_percent(&self, node: NodeId, more: u64) -> Option<u64> {
        let disk = self.disk(node)?;
        Some(disk.free_bytes.saturating_sub(self.of(node).arriving + more).saturating_mul(100) / disk.bytes)
    }

    fn disk(&self, node: NodeId) -> Option<&Disk> {
        self.sizes.disks.get(&node).filter(|disk| disk.bytes > 0)
    }

    fn of(&self, node: NodeId) -> NodeBytes {
        self.nodes.get(&node).copied().unwrap_or_default()
    }
}

impl Plan<'_> {
    /// Moves replicas off the nodes that hold far more than their share. Does nothing while an eligible node is down.
    pub(super) fn even_out_bytes(&mut self) {
        if !self.open.is_disjoint(&self.unreachable.down) {
            return;
        }
        for source in self.open.clone() {
            while let Some((index, destination)) = self.relief_for(source) {
                if !self.step(index, Some(destination), Some(source)) {
                    return;
                }
            }
        }
    }

    /// If `source` holds far more than its share, finds the largest replica whose move leaves both nodes near their
    /// shares. Returns the index of the replica's group, and the destination.
    fn relief_for(&self, source: NodeId) -> Option<(usize, NodeId)> {
        let own = self.bytes.of(source);
        let excess = own.held.checked_sub(own.share).filter(|excess| *excess > own.allowed_excess())?;
        let mut largest: Vec<usize> =
            (0..self.groups.len()).filter(|it| self.groups[*it].nodes.contains(&source)).collect();
        largest
            .retain(|index| (SMALL_BYTES + 1..=excess + own.allowed_excess() / 2).contains(&self.groups[*index].bytes));
        largest.sort_by_key(|index| std::cmp::Reverse(self.groups[*index].bytes));
        let mut emptiest: Vec<NodeId> = self.open.iter().copied().collect();
        emptiest.sort_by_key(|node| i128::from(self.bytes.of(*node).held) - i128::from(self.bytes.of(*node).share));
        largest.into_iter().find_map(|index| {
            let takes = |node: &NodeId| {
                self.may_move(index, source, *node) && self.bytes.fits(self.groups[index].bytes, source, *node)
            };
            Some((index, emptiest.iter().copied().find(takes)?))
        })
    }
}
