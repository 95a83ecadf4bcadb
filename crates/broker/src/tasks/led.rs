//! [`Led`]: a partition that this node leads, for the tasks that free its space.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::limits::DEDUPLICATION_MS;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{ClusterMap, PartitionCommand, PartitionId, PartitionMachine, Reply, TopicState};
use tokio::time::timeout;

use crate::error::ApiError;
use crate::routing::cluster::Cluster;

/// Timeout of one command. A block may have 17 MiB.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(30);

/// A partition that this node leads, with the cluster map at one moment.
pub(super) struct Led<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) map: Arc<ClusterMap>,
    pub(super) topic: Arc<TopicState>,
    pub(super) id: PartitionId,
    pub(super) group: &'a RaftGroup,
}

impl<'a> Led<'a> {
    pub(super) fn of(cluster: &'a Cluster, group: &'a RaftGroup) -> Option<Self> {
        Self::in_map(cluster, group, cluster.map.current())
    }

    pub(super) fn in_map(cluster: &'a Cluster, group: &'a RaftGroup, map: Arc<ClusterMap>) -> Option<Self> {
        let id = map.partition(group.id())?.0;
        Some(Self { cluster, topic: Arc::clone(map.topic_by_id(id.topic)?), map, id, group })
    }

    pub(super) fn label(&self) -> String {
        format!("{}/{}", self.topic.name, self.id.index)
    }

    pub(super) fn look<T: Default>(&self, at: impl FnOnce(&PartitionMachine) -> T) -> T {
        self.group.look(at).unwrap_or_default()
    }

    /// The wall-clock time; `None` while the nodes disagree on it.
    pub(super) fn now_ms(&self) -> Option<u64> {
        (!self.cluster.env.is_time_uncertain()).then(|| self.cluster.env.wall_clock_ms())
    }

    /// Whether the topic is a copy that lacks some of its subscriptions or positions.
    pub(super) fn is_partial_copy(&self) -> bool {
        self.map.imports.get(&self.id.topic).is_some_and(|import| !import.is_finished && import.synced_ms == 0)
    }

    /// The time up to which appends may be purged. A new replica knows only the newest deduplication ids of the purged
    /// log, so the others must have expired.
    pub(super) fn purgeable_until_ms(&self) -> u64 {
        let window_ms = self.map.deduplication_window_ms(self.id.topic).max(DEDUPLICATION_MS);
        let expired_ms = self.now_ms().map_or(0, |now_ms| now_ms.saturating_sub(window_ms));
        let newest_ms = self.look(|machine| machine.commits().ids().newest_outside_ms());
        let is_needed = newest_ms.is_some_and(|ms| ms > expired_ms) && !is_planted(Bug::PurgeWithinDeduplicationWindow);
        if is_needed { expired_ms } else { u64::MAX }
    }

    pub(super) async fn read_barrier(&self) -> Result<(), ApiError> {
        self.group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &self.label()))
    }

    /// Proposes a step. Fails unless it is accepted.
    pub(super) async fn propose(&self, step: CleanupStep) -> Result<(), ApiError> {
        match timeout(PROPOSAL_TIMEOUT, self.group.propose(PartitionCommand::Cleanup(step).encode())).await {
            Ok(Ok(Reply::CleanedUp(true))) => Ok(()),
            other => Err(ApiError::internal(format!("a step of the cleanup wasn't accepted: {other:?}"))),
        }
    }
}
