//! The rebalancing planner. It moves replicas off drained or lost nodes, brings topics to their replication factor, and
//! gives new nodes their share.
//!
//! Replicas move only when needed. A new node takes just its own share from the most loaded nodes, preferring the
//! groups for which the hash ring ranks it first. The metadata leader computes the plan from the cluster map, executes
//! a few steps, and then plans again.

mod leaders;
mod sizes;

use std::collections::{BTreeMap, BTreeSet};

pub use self::leaders::Movable;
use self::leaders::MoveCost;
use self::sizes::PlannedBytes;
pub use self::sizes::{Disk, Sizes};

use crate::ids::{GroupId, NodeId, PartitionId, TopicId};
use crate::limits::{METADATA_REPLICAS, PLACEMENT_SLACK_PERCENT};
use crate::meta::nodes::ring::partition_position;
use crate::meta::{ClusterMap, HashRing, Move, PartitionState, Replica, ReplicaCommand};

/// The planner looks for a node among only this many first nodes of a Raft group's position on the hash ring. All
/// groups for which the node comes later count as equally suitable for it.
const RANKS_COMPARED: usize = 8;

/// How evenly a plan balances replicas across nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BalanceTolerance {
    /// Balance to within the placement slack, so that small imbalances cause no moves.
    Rough,
    /// Balance to within one replica, also by undoing an operator's moves, and spread each group over the zones.
    Exact,
}

/// Unreachable nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnreachableNodes {
    /// All unreachable nodes.
    pub down: BTreeSet<NodeId>,
    /// Nodes that have been down so long that their replicas must be replaced.
    pub lost: BTreeSet<NodeId>,
}

/// A Raft group's placement after the steps planned so far.
struct PlannedGroup {
    group: GroupId,
    /// The group's position on the hash ring.
    position: u64,
    /// The nodes of the group's replicas, the preferred leader's first.
    nodes: Vec<NodeId>,
    /// The target number of replicas.
    wanted: usize,
    /// A move is in progress or the group has lost its majority, so further steps must wait.
    busy: bool,
    /// An operator has moved one of the group's replicas, so the group isn't moved for the sake of balance.
    is_pinned: bool,
    /// The size of one replica.
    bytes: u64,
    cost: MoveCost,
}

/// A plan under construction: its steps so far, and the cluster as it will be after them.
struct Plan<'a> {
    map: &'a ClusterMap,
    unreachable: &'a UnreachableNodes,
    /// Nodes that may hold replicas.
    open: BTreeSet<NodeId>,
    ring: HashRing,
    groups: Vec<PlannedGroup>,
    /// The number of replicas on each node.
    replicas: BTreeMap<NodeId, u64>,
    bytes: PlannedBytes<'a>,
    steps: Vec<ReplicaCommand>,
    steps_max: usize,
    movable: Movable,
}

impl ClusterMap {
    /// Plans up to `steps_max` steps in an executable order, the most urgent first. The only step for a group with a
    /// move in progress is to cancel that move.
    pub fn plan(
        &self,
        unreachable: &UnreachableNodes,
        tolerance: BalanceTolerance,
        steps_max: usize,
    ) -> Vec<ReplicaCommand> {
        self.plan_with_sizes(unreachable, &Sizes::default(), tolerance, steps_max)
    }

    /// Like [`ClusterMap::plan`], and also balances bytes.
    pub fn plan_with_sizes(
        &self,
        unreachable: &UnreachableNodes,
        sizes: &Sizes,
        tolerance: BalanceTolerance,
        steps_max: usize,
    ) -> Vec<ReplicaCommand> {
        let open = |node: &NodeId| !self.draining.contains_key(node) && !unreachable.lost.contains(node);
        let open: BTreeSet<NodeId> = self.nodes.keys().copied().filter(open).collect();
        let ring = HashRing::new(open.iter().copied());
        let (groups, replicas, steps) = Default::default();
        let bytes = PlannedBytes::new(sizes);
        let movable = sizes.movable;
        let mut plan = Plan { map: self, unreachable, open, ring, groups, replicas, bytes, steps, steps_max, movable };
        plan.load_groups(sizes, tolerance);
        plan.bytes.divide(&plan.open);
        plan.cancel_stuck_moves();
        plan.evacuate_nodes();
        plan.reach_replica_counts();
        if tolerance == BalanceTolerance::Exact {
            plan.spread_over_zones();
        }
        plan.even_out_bytes();
        plan.even_out_replicas(tolerance);
        plan.even_out_leaders();
        plan.steps
    }
}

impl Plan<'_> {
    /// Adds all Raft groups to the plan, and counts their replicas and bytes for each node.
    fn load_groups(&mut self, sizes: &Sizes, tolerance: BalanceTolerance) {
        let metadata = PartitionId::new(TopicId::new(0), 0);
        let bootstrapped = Some((&self.map.metadata, metadata, self.metadata_replicas(), MoveCost::System));
        let bootstrapped = bootstrapped.filter(|(state, ..)| !state.replicas.is_empty());
        let map = self.map;
        let partitions = map.topics.values().flat_map(|topic| {
            let cost = match map.subscriptions_of(topic.id) {
                _ if topic.name.is_of_system() => MoveCost::System,
                [] => MoveCost::Idle,
                _ => MoveCost::InUse,
            };
            topic.partition_ids().map(move |(id, state)| (state, id, topic.replication_factor as usize, cost))
        });

        for (state, id, wanted, cost) in bootstrapped.into_iter().chain(partitions) {
            let nodes: Vec<NodeId> = state.target().iter().map(|replica| replica.node).collect();
            let bytes = sizes.groups.get(&state.group).copied().unwrap_or(0);
            for node in &nodes {
                *self.replicas.entry(*node).or_default() += 1;
                self.bytes.add(
                    *node,
                    bytes,
                    state.moving.is_some_and(|it| it.joining.is_some_and(|it| it.node == *node)),
                );
            }
            // A group without a majority can't change its membership. Its moves would never end, and would count
            // against the limit on moves in progress.
            let busy = state.moving.is_some() || self.has_lost_its_majority(&state.replicas);
            self.groups.push(PlannedGroup {
                group: state.group,
                position: partition_position(id),
                nodes,
                wanted,
                busy,
                is_pinned: tolerance == BalanceTolerance::Rough && self.map.is_pinned(id),
                bytes,
                cost: if sizes.written.contains(&state.group) { cost.max(MoveCost::InUse) } else { cost },
            });
        }
    }

    /// The target replica count of the metadata group: three, or more if it was bootstrapped with more. Never even,
    /// since that tolerates no more failures than one replica less. With fewer than three nodes, all replicas are kept.
    fn metadata_replicas(&self) -> usize {
        let now = self.map.metadata.target().len();
        let nodes = self.map.nodes.len() - self.map.draining.len();
        if nodes < METADATA_REPLICAS {
            return now.min(nodes);
        }
        let wanted = now.max(METADATA_REPLICAS).min(nodes);
        wanted - usize::from(wanted.is_multiple_of(2))
    }

    fn has_lost_its_majority(&self, replicas: &[Replica]) -> bool {
        let lost = replicas.iter().filter(|replica| self.unreachable.lost.contains(&replica.node)).count();
        lost * 2 >= replicas.len()
    }

    /// Cancels moves that can't finish: the destination node is draining or lost, or the remaining replicas would have
    /// no majority.
    fn cancel_stuck_moves(&mut self) {
        let stuck = |state: &&PartitionState| match state.moving.filter(|moving| !moving.turned_back) {
            Some(Move { joining: Some(joining), .. }) => !self.open.contains(&joining.node),
            Some(Move { joining: None, .. }) => self.has_lost_its_majority(&state.target()),
            None => false,
        };
        let groups = self.map.groups().filter(stuck).take(self.steps_max);
        self.steps = groups.map(|state| ReplicaCommand::CancelMove { group: state.group }).collect();
    }

    /// Moves all replicas off the nodes that are draining or lost, to a drained node's successor where that is
    /// possible.
    fn evacuate_nodes(&mut self) {
        for index in 0..self.groups.len() {
            while let Some(node) = self.ineligible_node_of(index) {
                let successor = self.map.draining.get(&node).copied().flatten();
                let successor = successor.filter(|it| self.open.contains(it) && !self.groups[index].nodes.contains(it));
                let stay: Vec<NodeId> = self.groups[index].nodes.iter().copied().filter(|it| *it != node).collect();
                let Some(join) = successor.or_else(|| self.best_node_for(index, &stay)) else { break };
                if !self.step(index, Some(join), Some(node)) {
                    return;
                }
            }
        }
    }

    fn ineligible_node_of(&self, index: usize) -> Option<NodeId> {
        self.groups[index].nodes.iter().copied().find(|node| !self.open.contains(node))
    }

    /// Adds or removes replicas until each group has its target count.
    fn reach_replica_counts(&mut self) {
        for index in 0..self.groups.len() {
            while self.groups[index].nodes.len() < self.groups[index].wanted {
                let Some(join) = self.best_node_for(index, &self.groups[index].nodes) else { break };
                if !self.step(index, Some(join), None) {
                    return;
                }
            }
            while self.groups[index].nodes.len() > self.groups[index].wanted.max(1) {
                let is_down = |node: &NodeId| self.unreachable.down.contains(node);
                let dispensable = |node: &NodeId| {
                    (
                        !self.open.contains(node),
                        is_down(node),
                        self.zone_peers(&self.groups[index].nodes, *node),
                        self.load(*node),
                        *node,
                    )
                };
                let most = self.groups[index].nodes.iter().copied().max_by_key(dispensable);
                if !self.step(index, None, most) {
                    return;
                }
            }
        }
    }

    /// Moves replicas from the most to the least loaded node until they are balanced. Does nothing while an eligible
    /// node is down, because it may be back soon.
    fn even_out_replicas(&mut self, tolerance: BalanceTolerance) {
        let all_are_up = self.open.is_disjoint(&self.unreachable.down);
        let Some(count) = Some(self.open.len() as u64).filter(|count| *count > 1 && all_are_up) else { return };
        let total: u64 = self.open.iter().map(|node| self.load(*node)).sum();
        let slack = if tolerance == BalanceTolerance::Exact { 0 } else { PLACEMENT_SLACK_PERCENT };
        let most_allowed = (total * (100 + slack)).div_ceil(100 * count);
        let least_allowed = total * (100 - slack) / (100 * count);
        // For each node, the result of `candidates_for`, which is expensive to compute.
        let mut candidates: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        // The nodes that have few replicas, and no space for more.
        let mut full = BTreeSet::new();
        while self.steps.len() < self.steps_max {
            let mut by_load: Vec<NodeId> = self.open.difference(&full).copied().collect();
            by_load.sort_by_key(|node| (self.load(*node), *node));
            let (Some(&least), Some(&most)) = (by_load.first(), by_load.last()) else { return };
            if self.load(most) <= most_allowed && self.load(least) >= least_allowed {
                return;
            }
            let wanted = &*candidates.entry(least).or_insert_with(|| self.candidates_for(least));
            // Moves from the most loaded node first, unless that would put two replicas into one zone.
            let sources = by_load.iter().rev().copied().take_while(|source| self.load(*source) > self.load(least) + 1);
            let find = |source| Some((source, self.movable_group(wanted, source, least)?));
            match sources.filter_map(find).next() {
                Some((source, index)) => _ = self.step(index, Some(least), Some(source)),
                None if self.bytes.is_crowded(least) => _ = full.insert(least),
                None => return,
            }
        }
    }

    /// Finds the first of `groups` whose replica can move from `source` to `destination`.
    fn movable_group(&self, groups: &[usize], source: NodeId, destination: NodeId) -> Option<usize> {
        let fits = |index: &usize| self.bytes.fits(self.groups[*index].bytes, source, destination);
        groups.iter().copied().find(|index| self.may_move(*index, source, destination) && fits(index))
    }

    /// Whether a group's replica may move for the sake of balance.
    fn may_move(&self, index: usize, source: NodeId, destination: NodeId) -> bool {
        let PlannedGroup { nodes, busy, is_pinned, .. } = &self.groups[index];
        !busy
            && !is_pinned
            && nodes.contains(&source)
            && !nodes.contains(&destination)
            && self.keeps_zones(nodes, source, destination)
    }

    /// The indexes of the groups of which a replica may move to this node, the most suitable first: those whose move
    /// disturbs clients least, and among them those for which the hash ring ranks the node earliest.
    fn candidates_for(&self, node: NodeId) -> Vec<usize> {
        // Walking the whole ring for each group would take seconds in a large cluster.
        let rank = |group: &PlannedGroup| {
            self.ring.walk(group.position).take(RANKS_COMPARED).position(|met| met == node).unwrap_or(RANKS_COMPARED)
        };
        let is_movable = |index: &usize| self.movable.allows(self.groups[*index].cost);
        let mut candidates: Vec<usize> = (0..self.groups.len()).filter(is_movable).collect();
        // After a change of the nodes, the plan balances exactly (`AnyWithoutSlack`). It then ignores how much a move
        // disturbs clients, because a new node would otherwise get only idle partitions.
        let cost = |group: &PlannedGroup| (self.movable != Movable::AnyWithoutSlack).then_some(group.cost);
        candidates.sort_by_cached_key(|index| (cost(&self.groups[*index]), rank(&self.groups[*index]), *index));
        candidates
    }

    /// Picks the node for a new replica of a group whose other replicas are on `holders`. Skips nodes that are down.
    fn best_node_for(&self, index: usize, holders: &[NodeId]) -> Option<NodeId> {
        let total: u64 = self.open.iter().map(|node| self.load(*node)).sum();
        let share = crate::meta::nodes::placement::share(total + 1, self.open.len().max(1));
        let can_take = |node: &NodeId| !holders.contains(node) && !self.unreachable.down.contains(node);
        let proposed = self.ring.walk(self.groups[index].position).filter(can_take);
        // Nodes below their share keep the ring's order, as in initial placement.
        let load = |node: NodeId| if self.load(node) < share { 0 } else { 1 + self.load(node) };
        proposed.min_by_key(|node| {
            (self.zone_peers(holders, *node), self.bytes.crowding(*node, self.groups[index].bytes), load(*node))
        })
    }

    /// Adds a move to the plan, and returns `false` if the plan is full. The move of a busy group can't start yet, so
    /// it becomes no step, but it still counts towards the nodes' loads.
    fn step(&mut self, index: usize, join: Option<NodeId>, leave: Option<NodeId>) -> bool {
        if self.steps.len() >= self.steps_max {
            return false;
        }
        let group = &mut self.groups[index];
        match leave.and_then(|leave| group.nodes.iter().position(|node| *node == leave)) {
            Some(rank) => _ = group.nodes.splice(rank..=rank, join),
            None => group.nodes.extend(join),
        }
        if let Some(join) = join {
            *self.replicas.entry(join).or_default() += 1;
            self.bytes.add(join, group.bytes, true);
        }
        if let Some(leave) = leave {
            *self.replicas.entry(leave).or_default() -= 1;
            self.bytes.remove(leave, group.bytes);
        }
        if !group.busy {
            self.steps.push(ReplicaCommand::Move { group: group.group, join, leave });
        }
        true
    }

    /// Whether moving a replica from `leave` to `join` keeps a group spread over at least as many zones.
    fn keeps_zones(&self, holders: &[NodeId], leave: NodeId, join: NodeId) -> bool {
        let others = Vec::from_iter(holders.iter().copied().filter(|node| *node != leave));
        self.zone_peers(&others, join) <= self.zone_peers(&others, leave)
    }

    /// Counts the other `holders` in a node's zone. A node without a zone has none.
    fn zone_peers(&self, holders: &[NodeId], node: NodeId) -> usize {
        let zone = self.zone(node);
        holders.iter().filter(|it| !zone.is_empty() && **it != node && self.zone(**it) == zone).count()
    }

    /// Moves a replica out of a zone that holds at least two more replicas of its Raft group than another zone does.
    fn spread_over_zones(&mut self) {
        for index in 0..self.groups.len() {
            while !self.groups[index].busy {
                let nodes = &self.groups[index].nodes;
                let crowded = nodes.iter().map(|node| (self.zone_peers(nodes, *node), self.load(*node), *node)).max();
                let Some((peers @ 1.., _, leave)) = crowded else { break };
                let join = self.best_node_for(index, nodes).filter(|join| self.zone_peers(nodes, *join) < peers);
                if join.is_none() || !self.step(index, join, Some(leave)) {
                    break;
                }
            }
        }
    }

    fn load(&self, node: NodeId) -> u64 {
        self.replicas.get(&node).copied().unwrap_or_default()
    }

    fn zone(&self, node: NodeId) -> &str {
        self.map.nodes.get(&node).map(|info| info.zone.as_str()).unwrap_or_default()
    }
}
