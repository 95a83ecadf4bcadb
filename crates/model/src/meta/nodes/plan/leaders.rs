//! Balances the preferred leaders, and decides which Raft groups may move for the sake of balance
//! (docs/design/placement.md).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::Plan;
use crate::ids::NodeId;
use crate::limits::PLACEMENT_SLACK_PERCENT;
use crate::meta::ReplicaCommand;

/// A node may lead one Raft group more than another node, plus a slack, before leaders move. This is the least slack.
const LEADER_SLACK_MIN: u64 = 2;

/// Which Raft groups a plan may move to balance the numbers of replicas and leaders. Moves that replace a lost replica,
/// empty a draining node or free a disk are always planned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Movable {
    /// No group.
    Nothing,
    /// The partitions without recent writes and without subscriptions.
    Idle,
    /// Any group.
    Any,
    /// Any group. The numbers of leaders are also balanced as exactly as possible, without any slack.
    #[default]
    AnyWithoutSlack,
}

/// How much the move of a Raft group disturbs clients. The groups of an earlier variant move first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MoveCost {
    /// A partition without recent writes and without subscriptions.
    Idle,
    /// A partition with recent writes or with a subscription.
    InUse,
    /// The metadata group and the broker's own topics, on which all callers depend.
    System,
}

impl Movable {
    pub(super) fn allows(self, cost: MoveCost) -> bool {
        match self {
            Self::Nothing => false,
            Self::Idle => cost == MoveCost::Idle,
            Self::Any | Self::AnyWithoutSlack => true,
        }
    }
}

impl Plan<'_> {
    /// Moves preferred leaderships to replicas whose nodes lead clearly fewer groups. The groups with the lowest
    /// [`MoveCost`] move first, and among those the newest.
    pub(super) fn even_out_leaders(&mut self) {
        let mut leads: BTreeMap<NodeId, u64> = BTreeMap::new();
        for group in &self.groups {
            *leads.entry(group.nodes[0]).or_default() += 1;
        }
        let mean = (self.groups.len() / self.open.len().max(1)) as u64;
        let slack = match self.movable {
            Movable::AnyWithoutSlack => 0,
            _ => LEADER_SLACK_MIN.max(mean * PLACEMENT_SLACK_PERCENT / 100),
        };
        let is_movable = |index: &usize| {
            let group = &self.groups[*index];
            !group.busy && !group.is_pinned && self.movable.allows(group.cost)
        };
        let mut order = Vec::from_iter((0..self.groups.len()).filter(is_movable));
        order.sort_unstable_by_key(|index| (self.groups[*index].cost, Reverse(self.groups[*index].group)));
        for cost in [MoveCost::Idle, MoveCost::InUse, MoveCost::System] {
            let affordable = &order[..order.partition_point(|index| self.groups[*index].cost <= cost)];
            let mut moved = true;
            while moved {
                moved = false;
                for index in affordable {
                    moved |= self.prefer_another_node(*index, slack, &mut leads);
                }
            }
        }
    }

    /// Plans a new preferred leader for a group, if that improves the balance and the plan has room.
    fn prefer_another_node(&mut self, index: usize, slack: u64, leads: &mut BTreeMap<NodeId, u64>) -> bool {
        let group = &mut self.groups[index];
        let count = |node: &NodeId| leads.get(node).copied().unwrap_or_default();
        let others = group.nodes.iter().copied().enumerate().skip(1);
        let Some((rank, node)) = others.min_by_key(|(_, node)| (count(node), *node)) else { return false };
        if count(&node) + 2 + slack > count(&group.nodes[0]) || self.steps.len() >= self.steps_max {
            return false;
        }
        *leads.entry(group.nodes[0]).or_default() -= 1;
        *leads.entry(node).or_default() += 1;
        group.nodes[..=rank].rotate_right(1);
        self.steps.push(ReplicaCommand::Prefer { group: group.group, node });
        true
    }
}
