//! Reports the partitions of a consumer that stay without a leader. Otherwise the client couldn't tell them from
//! partitions without new messages.
//!
//! The check polls, because an attachment notices nothing when its leader loses the quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_model::PartitionId;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use crate::delivery::consumers::attach::Attachments;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::router::LEADER_WAIT;

/// How often a consumer checks its partitions.
const PERIOD: Duration = Duration::from_secs(1);

/// Tracks for how long each partition of a consumer has had no leader.
pub(super) struct LeaderWatch {
    period: Interval,
    /// Whether the client can handle the end of a single partition. A client that can't would never attach to that
    /// partition again, so its stream fails only as a whole.
    ends_partitions: bool,
    /// When each partition that lacks a leader was first seen without one.
    since: BTreeMap<PartitionId, Instant>,
}

impl LeaderWatch {
    pub(super) fn new(ends_partitions: bool) -> Self {
        let mut period = interval(PERIOD);
        period.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { period, ends_partitions, since: BTreeMap::new() }
    }

    /// Resolves when the next check is due. Cancel-safe.
    pub(super) async fn due(&mut self) {
        self.period.tick().await;
    }

    /// Ends the attachments of partitions that have had no leader for [`LEADER_WAIT`], if the client handles that.
    ///
    /// # Errors
    /// `NO_LEADER` if the client doesn't handle that, and all its partitions have had no leader for that long.
    pub(super) fn check(
        &mut self,
        cluster: &Cluster,
        partitions: &BTreeMap<PartitionId, Partition>,
        attached: &mut Attachments,
    ) -> Result<(), ApiError> {
        let now = Instant::now();
        let earlier = std::mem::take(&mut self.since);
        let mut count = 0;
        let mut overdue = Vec::new();
        for partition in partitions.values().filter(|partition| attached.has(partition.id.index)) {
            count += 1;
            if !cluster.has_working_leader(partition) {
                let since = earlier.get(&partition.id).copied().unwrap_or(now);
                self.since.insert(partition.id, since);
                overdue.extend((now >= since + LEADER_WAIT).then_some(partition));
            }
        }
        if self.ends_partitions {
            overdue.into_iter().for_each(|partition| attached.end(partition.id.index, no_leader(cluster, partition)));
            return Ok(());
        }
        match overdue.first() {
            Some(partition) if overdue.len() == count => Err(no_leader(cluster, partition)),
            _ => Ok(()),
        }
    }
}

fn no_leader(cluster: &Cluster, partition: &Partition) -> ApiError {
    let label = partition.label();
    let map = cluster.map.current();
    // Replicas may have moved since the consumer attached.
    let replicas = map.partition_state(partition.id).map_or(&partition.replicas[..], |state| &state.replicas[..]);
    cluster.explain_no_leader(ApiError::no_leader(&label), &label, replicas)
}
