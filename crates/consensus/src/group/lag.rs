//! Finds the followers that are too far behind to count as a copy.

use std::collections::BTreeMap;

use quorate_model::ReplicaId;

use super::{GroupStatus, RaftGroup};

impl RaftGroup {
    /// On the leader, returns the followers that are behind, each with the number of entries that it lacks. A follower
    /// is behind if it lacks more than `entries_max` entries, or one that was committed several seconds ago.
    #[must_use]
    pub fn followers_behind(&self, entries_max: u64) -> BTreeMap<ReplicaId, u64> {
        let [overdue, _] = *self.inner.applied_samples.lock();
        let GroupStatus { mut lag, last_log_index, .. } = self.status();
        lag.retain(|_, entries| *entries > entries_max || last_log_index.saturating_sub(*entries) < overdue);
        lag
    }

    /// The percentage of this replica's log that a follower has if it lacks `entries` entries.
    #[must_use]
    pub fn percent_copied(&self, entries: u64) -> u32 {
        let marks = self.marks();
        let all = marks.last_index.unwrap_or(0).saturating_sub(marks.purged.map_or(0, |id| id.index));
        u32::try_from(100 * all.saturating_sub(entries) / all.max(1)).unwrap_or(100)
    }

    /// Samples the leader's applied index. A follower must have that entry when the next sample is taken.
    pub(crate) fn sample_applied(&self) {
        let applied = self.inner.published.progress.borrow().applied_index.unwrap_or(0);
        let leads = self.leadership().is_self;
        let mut samples = self.inner.applied_samples.lock();
        *samples = if leads { [samples[1], applied] } else { [0, 0] };
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::cluster_tests::{Cluster, GROUP, replica_of};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_follower_stuck_one_entry_behind_is_reported_as_lagging() {
        let cluster = Cluster::start().await;
        let leader = cluster.leader().await;
        let group = cluster.group(leader);
        let stuck = 1 + leader % 3;
        cluster.nodes[&stuck].groups.close(GROUP).await;
        cluster.publish(leader, "missed").await.unwrap();
        // Also waits until openraft's metrics show the entry.
        group.read_barrier().await.unwrap();
        group.sample_applied();
        group.sample_applied();
        assert_eq!(Vec::from_iter(group.followers_behind(1_024).into_keys()), [replica_of(stuck).id]);
    }
}
