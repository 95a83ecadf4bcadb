//! Decides how long an imbalance must last before groups move for it (docs/design/placement.md).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_model::meta::{Movable, Sizes};
use quorate_model::{ClusterMap, GroupId, NodeId, UnreachableNodes};
use tokio::time::Instant;

/// How long an imbalance lasts before idle partitions move.
const IDLE_MOVES_AFTER: Duration = Duration::from_secs(5);

/// How long an imbalance that idle partitions can't remove lasts before any other group moves.
const OTHERS_MOVE_AFTER: Duration = Duration::from_secs(300);

/// How long a partition counts as in use after its size has changed.
const WRITTEN_FOR: Duration = Duration::from_secs(600);

/// The age of the current imbalance, and of each group's last write.
#[derive(Default)]
pub(super) struct ImbalanceTimer {
    /// The nodes that could hold replicas when the cluster was last balanced. It is `None` until this leader has seen
    /// the cluster balanced.
    balanced_nodes: Option<BTreeSet<NodeId>>,
    unbalanced_since: Option<Instant>,
    /// Since when no move of an idle partition has been possible.
    without_idle_since: Option<Instant>,
    /// Each group's size, and when that has last changed.
    writes: BTreeMap<GroupId, (u64, Option<Instant>)>,
}

fn usable_nodes(map: &ClusterMap, absent: &UnreachableNodes) -> BTreeSet<NodeId> {
    map.nodes.keys().copied().filter(|node| !map.draining.contains_key(node) && !absent.lost.contains(node)).collect()
}

impl ImbalanceTimer {
    /// Returns the steps that are due, or `None` if the cluster is balanced. `plan` makes a plan that may move only the
    /// given kind of groups.
    pub(super) fn due<T>(
        &mut self,
        map: &ClusterMap,
        absent: &UnreachableNodes,
        mut plan: impl FnMut(Movable) -> Vec<T>,
    ) -> Option<Vec<T>> {
        let nodes = usable_nodes(map, absent);
        let now = Instant::now();
        // If a node was added, drained or lost, the cluster is balanced without waiting.
        let has_other_nodes = self.balanced_nodes.as_ref() != Some(&nodes);
        // A new leader of the metadata group doesn't know whether the nodes have changed, so it doesn't wait either.
        // But only a known change of the nodes makes the plan even out the nodes' numbers of leaderships as exactly as
        // possible. Otherwise small differences are tolerated.
        let is_exact = has_other_nodes && self.balanced_nodes.is_some();
        let all = plan(if is_exact { Movable::AnyWithoutSlack } else { Movable::Any });
        if all.is_empty() {
            // An empty plan proves a balance only if no group is moving and no node is down, because planning skips
            // those.
            if absent.down.is_disjoint(&nodes) && map.groups().all(|group| group.moving.is_none()) {
                self.balanced_nodes = Some(nodes);
            }
            self.unbalanced_since = None;
            self.without_idle_since = None;
            return None;
        }
        if has_other_nodes {
            return Some(all);
        }
        if now < *self.unbalanced_since.get_or_insert(now) + IDLE_MOVES_AFTER {
            return Some(plan(Movable::Nothing));
        }
        let idle = plan(Movable::Idle);
        if !idle.is_empty() {
            self.without_idle_since = None;
            return Some(idle);
        }
        Some(if now < *self.without_idle_since.get_or_insert(now) + OTHERS_MOVE_AFTER { idle } else { all })
    }

    /// Finds the groups that were written lately, after their sizes have been updated.
    pub(super) fn note_writes(&mut self, sizes: &mut Sizes) {
        let now = Instant::now();
        self.writes.retain(|group, _| sizes.groups.contains_key(group));
        for (group, bytes) in &sizes.groups {
            let known = self.writes.entry(*group).or_default();
            if known.0 != *bytes {
                *known = (*bytes, Some(now));
            }
        }
        let recent = self.writes.iter().filter(|(_, (_, at))| at.is_some_and(|at| now < at + WRITTEN_FOR));
        sizes.written = recent.map(|(group, _)| *group).collect();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// The steps that are due, if planning finds a step only for the kinds of groups in `helping`.
    fn due(waiting: &mut ImbalanceTimer, helping: &[Movable]) -> Option<Vec<Movable>> {
        let plan = |movable| Vec::from_iter(helping.contains(&movable).then_some(movable));
        waiting.due(&ClusterMap::default(), &UnreachableNodes::default(), plan)
    }

    #[tokio::test(start_paused = true)]
    async fn balancing_moves_idle_partitions_after_seconds_and_busy_ones_after_minutes_if_no_idle_one_helps() {
        let mut waiting = ImbalanceTimer::default();
        let both = [Movable::Idle, Movable::Any];
        let now = [Movable::Any];
        assert_eq!(due(&mut waiting, &now), Some(now.into()), "a new leader continues its predecessor's work");
        assert_eq!(due(&mut waiting, &[Movable::AnyWithoutSlack]), None, "an imbalance within the slack");
        assert_eq!(due(&mut waiting, &both), Some(vec![]));
        sleep(OTHERS_MOVE_AFTER).await;
        assert_eq!(due(&mut waiting, &both), Some(vec![Movable::Idle]));
        assert_eq!(due(&mut waiting, &[Movable::Any]), Some(vec![]));
        sleep(OTHERS_MOVE_AFTER).await;
        assert_eq!(due(&mut waiting, &[Movable::Any]), Some(vec![Movable::Any]));
        assert_eq!(due(&mut waiting, &[]), None);
        let healing = [Movable::Nothing, Movable::Idle, Movable::Any];
        assert_eq!(due(&mut waiting, &healing), Some(vec![Movable::Nothing]), "a needed step doesn't wait");
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_counts_as_written_for_a_while_after_its_size_has_changed() {
        let mut waiting = ImbalanceTimer::default();
        let [empty, filled] = [1, 2].map(GroupId::new);
        let mut sizes = Sizes { groups: [(empty, 0), (filled, 9)].into(), ..Sizes::default() };
        waiting.note_writes(&mut sizes);
        assert_eq!(sizes.written, [filled].into());
        sleep(WRITTEN_FOR).await;
        sizes.groups.insert(empty, 1);
        waiting.note_writes(&mut sizes);
        assert_eq!(sizes.written, [empty].into());
    }
}
