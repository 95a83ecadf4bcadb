//! [`LedPartition`]: a partition that this node leads, and the periodic tasks that visit each such partition.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_consensus::RaftGroup;
use quorate_model::limits::DEDUPLICATION_MS;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{ClusterMap, Executed, PartitionCommand, PartitionId, PartitionMachine, Reply, TopicState};
use tokio::time::timeout;

use crate::platform::background::{Attempt, Background, attempt, catching, report};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{GROUPS_AT_ONCE, PEER_CALL_TIMEOUT};
use crate::routing::cluster::Cluster;

/// The timeout of one proposed command. It is long, because a command that copies messages may have 17 MiB.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of one piece of work of a [`PartitionTask`].
const WORK_TIMEOUT: Duration = Duration::from_secs(60);

/// A periodic task that visits each partition that this node leads. Failed work isn't retried at once: `due` finds it
/// again in the next period, on the node that leads the partition then.
pub(crate) struct PartitionTask<T> {
    pub(crate) name: &'static str,
    pub(crate) period: Duration,
    /// Finds the work that is due in a partition.
    pub(crate) due: fn(&LedPartition<'_>) -> Vec<T>,
    /// Does one piece of that work.
    pub(crate) run: for<'a> fn(&'a LedPartition<'a>, T) -> Attempt<'a>,
}

/// Starts a task that visits each partition that this node leads.
pub(crate) fn for_led_partitions<T: Send + 'static>(
    tasks: &Background,
    cluster: &Arc<Cluster>,
    task: PartitionTask<T>,
) {
    let name = task.name;
    let period = task.period;
    tasks.every(name, period, (Arc::clone(cluster), Arc::new(task)), |(cluster, task), (): &mut ()| {
        Box::pin(task.pass(cluster))
    });
}

impl<T: Send> PartitionTask<T> {
    async fn pass(&self, cluster: &Cluster) -> Result<(), ApiError> {
        let mut groups = cluster.router.groups().list();
        groups.retain(|group| group.leadership().is_self);
        let map = cluster.map.current();
        let partitions: Vec<_> =
            groups.iter().filter_map(|group| LedPartition::in_map(cluster, group, Arc::clone(&map))).collect();
        let mut attempts = Vec::new();
        for partition in &partitions {
            let due = catching(|| (self.due)(partition)).unwrap_or_default();
            if due.is_empty() {
                report(partition, &Ok(()));
            }
            for work in due {
                attempts.push(attempt(partition, WORK_TIMEOUT, (self.run)(partition, work)));
            }
        }
        stream::iter(attempts).buffer_unordered(GROUPS_AT_ONCE).count().await;
        Ok(())
    }
}

/// A partition that this node leads, with the cluster map at one moment.
pub(crate) struct LedPartition<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) map: Arc<ClusterMap>,
    pub(crate) topic: Arc<TopicState>,
    pub(crate) id: PartitionId,
    pub(crate) group: &'a RaftGroup,
}

impl fmt::Display for LedPartition<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic.name, self.id.index)
    }
}

impl<'a> LedPartition<'a> {
    pub(crate) fn of(cluster: &'a Cluster, group: &'a RaftGroup) -> Option<Self> {
        Self::in_map(cluster, group, cluster.map.current())
    }

    pub(crate) fn in_map(cluster: &'a Cluster, group: &'a RaftGroup, map: Arc<ClusterMap>) -> Option<Self> {
        let id = map.partition(group.id())?.0;
        Some(Self { cluster, topic: Arc::clone(map.topic_by_id(id.topic)?), map, id, group })
    }

    pub(crate) fn label(&self) -> String {
        self.to_string()
    }

    pub(crate) fn look<T: Default>(&self, at: impl FnOnce(&PartitionMachine) -> T) -> T {
        self.group.look(at).unwrap_or_default()
    }

    /// The wall-clock time; `None` while the nodes disagree on it.
    pub(crate) fn now_ms(&self) -> Option<u64> {
        (!self.cluster.env.is_time_uncertain()).then(|| self.cluster.env.wall_clock_ms())
    }

    /// Returns this partition with a cluster map that has every change acknowledged so far; `None` if the metadata
    /// leader doesn't answer, or the topic is gone.
    pub(crate) async fn with_newest_map(&self) -> Option<Self> {
        let map = self.cluster.newest_map(Deadline::after(PEER_CALL_TIMEOUT)).await?;
        Self::in_map(self.cluster, self.group, map)
    }

    /// Selects the jobs of a queue that no subscription has handled.
    pub(crate) fn unhandled_of(&self, jobs: &OffsetSet) -> OffsetSet {
        self.look(|machine| Some(machine.jobs().handled.as_ref()?.unhandled_of(jobs.clone()))).unwrap_or_default()
    }

    /// Whether a mirror or a restore is importing the partition. It then gets its subscriptions' positions and its
    /// handled jobs from its source, and must not change them itself.
    pub(crate) fn is_copy(&self) -> bool {
        self.map.is_importing(self.id.topic) || self.look(PartitionMachine::is_importing)
    }

    /// Whether the topic is being mirrored or restored, and its first sync hasn't finished. It may then lack some of
    /// its subscriptions, or their positions.
    pub(crate) fn is_partial_copy(&self) -> bool {
        self.map.imports.get(&self.id.topic).is_some_and(|import| !import.is_finished && import.synced_ms == 0)
    }

    /// The append time up to which the log may be purged. A new replica gets only the newest deduplication ids with its
    /// checkpoint, and the older ones from the log. So the log is kept until those older ids have expired.
    pub(crate) fn purgeable_until_ms(&self) -> u64 {
        let window_ms = self.map.deduplication_window_ms(self.id.topic).max(DEDUPLICATION_MS);
        let expired_ms = self.now_ms().map_or(0, |now_ms| now_ms.saturating_sub(window_ms));
        let newest_ms = self.look(|machine| machine.commits().ids().newest_outside_ms());
        let is_needed = newest_ms.is_some_and(|ms| ms > expired_ms) && !is_planted(Bug::PurgeWithinDeduplicationWindow);
        if is_needed { expired_ms } else { u64::MAX }
    }

    /// Whether a message's deduplication id is within its window. While the time is uncertain, any id may be.
    pub(crate) fn has_deduplication_ids(&self) -> bool {
        let Some(newest_ms) = self.look(|machine| machine.commits().ids().newest_appended_ms()) else { return false };
        let window_ms = self.map.deduplication_window_ms(self.id.topic);
        self.now_ms().is_none_or(|now_ms| now_ms.saturating_sub(newest_ms) < window_ms)
    }

    pub(crate) async fn read_barrier(&self) -> Result<(), ApiError> {
        self.group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &self.label()))
    }

    /// Proposes a step of the partition's cleanup. Fails unless the state machine accepts it.
    pub(crate) async fn propose(&self, step: CleanupStep) -> Result<(), ApiError> {
        match self.commit(&PartitionCommand::Cleanup(step), PROPOSAL_TIMEOUT).await? {
            Reply::CleanedUp(true) => Ok(()),
            other => Err(ApiError::internal(format!("a step of the cleanup wasn't accepted: {other:?}"))),
        }
    }

    /// Proposes a command, and waits for its reply for at most `limit`.
    pub(crate) async fn commit(&self, command: &PartitionCommand, limit: Duration) -> Result<Reply, ApiError> {
        match timeout(limit, self.group.propose(command.encode())).await {
            Ok(reply) => reply.map_err(|error| ApiError::from_barrier(error, &self.label())),
            Err(_) => Err(self.timed_out()),
        }
    }

    /// The error for work that took too long. If the partition has lost its quorum, the error reports a missing leader,
    /// which doesn't count as a failure of the task.
    pub(crate) fn timed_out(&self) -> ApiError {
        if self.group.has_working_leader() {
            ApiError::unanswered(Executed::Maybe)
        } else {
            ApiError::no_leader(&self.label())
        }
    }
}
