//! Once a second, decides for each partition that this node leads what stays, and proposes the removal of the rest:
//!
//! ```text
//! keep   = owed by a subscription or a snapshot, or held by an export
//!        + in a topic: not committed by a Kafka group with members
//!        + in a queue: not handled, or recently failed or finished
//! remove = beyond a limit (never in a queue), or older than the kept time and not in keep
//! ```
//!
//! Every decision follows from replicated state, so a new leader needs nothing from the old one.

mod finished;
mod follow_map;
mod freeing;
pub(crate) mod limits;
mod oldest;
mod plan;
mod queues;
mod trimming;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{self, StreamExt};
use quorate_consensus::RaftGroup;
use quorate_model::GroupId;
use tokio::time::{Instant, timeout};
use tracing::warn;

use self::finished::RecentlyUnfinished;
use crate::delivery::dispatch::Dispatch;
use crate::features::rewrites::task::{RewriteState, Rewriter};
use crate::log::led_partition::LedPartition;
use crate::platform::background::{Background, attempt};
use crate::platform::error::ApiError;
use crate::platform::limits::{GROUPS_AT_ONCE, RETENTION_PERIOD, SUBSCRIPTION_CLEANUP_PERIOD};

/// Timeout of a partition's work in one period, so that a partition without a quorum delays no other.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(3);

/// Periods with an uncertain clock before a warning. Nodes that start together need a few seconds to compare clocks.
const PERIODS_UNTIL_WARNING: u32 = 10;

struct Retainer {
    dispatch: Arc<Dispatch>,
    rewriter: Arc<Rewriter>,
}

/// A leader's retention state for one partition. It is dropped when the term ends.
#[derive(Default)]
struct RetentionState {
    term: u64,
    /// The number of periods for which this node has led the partition.
    periods: u64,
    /// The version of the map, and the partition's number of subscriptions, at which the two last agreed.
    followed: Option<(u64, usize)>,
    recently_unfinished: RecentlyUnfinished,
    /// When the leader last began a rewrite that frees a queue.
    freed: Option<Instant>,
    /// When the leader last closed a log segment for its finished messages.
    closed: Option<Instant>,
    rewrite: RewriteState,
}

pub(crate) fn start(tasks: &Background, dispatch: &Arc<Dispatch>, rewriter: Arc<Rewriter>) {
    let retainer = Arc::new(Retainer { dispatch: Arc::clone(dispatch), rewriter });
    tasks.every("retention", RETENTION_PERIOD, retainer, |retainer, states| Box::pin(retainer.pass(states)));

    let cluster = &dispatch.cluster;
    tasks.every("series_cleanup", SUBSCRIPTION_CLEANUP_PERIOD, Arc::clone(cluster), |cluster, (): &mut ()| {
        cluster.metrics.forget_deleted_subscriptions(|name| cluster.map.current().subscription(name).is_some());
        Box::pin(async { Ok(()) })
    });
    tasks.every("clock_check", RETENTION_PERIOD, Arc::clone(cluster), |cluster, uncertain_periods: &mut u32| {
        *uncertain_periods = if cluster.env.is_time_uncertain() { uncertain_periods.saturating_add(1) } else { 0 };
        if *uncertain_periods == PERIODS_UNTIL_WARNING {
            warn!("the clocks of nodes differ or aren't heard: nothing is removed by age until most agree");
        }
        Box::pin(async { Ok(()) })
    });
}

impl Retainer {
    /// Updates the limits at which replicas refuse publishers, and visits each partition that this node leads.
    async fn pass(&self, states: &mut BTreeMap<GroupId, RetentionState>) -> Result<(), ApiError> {
        let cluster = &self.dispatch.cluster;
        let map = cluster.map.current();
        let mut before = std::mem::take(states);
        let mut groups = BTreeMap::new();
        for group in cluster.router.groups().list().into_iter().filter(|group| map.partition(group.id()).is_some()) {
            cluster.cleanup.set_queue_limits(&group, &map);
            let leadership = group.leadership();
            if leadership.is_self {
                let known = before.remove(&group.id()).filter(|state| state.term == leadership.term);
                let new = || RetentionState { term: leadership.term, ..RetentionState::default() };
                states.insert(group.id(), known.unwrap_or_else(new));
                groups.insert(group.id(), group);
            }
        }
        cluster.cleanup.retain(|group| groups.contains_key(&group));

        let visits = groups.values().zip(states.values_mut()).map(|(group, state)| self.visit(group, state).boxed());
        stream::iter(Vec::from_iter(visits)).buffer_unordered(GROUPS_AT_ONCE).count().await;
        Ok(())
    }

    /// Proposes what is due in one partition. A failure is retried in the next period, by the leader at that time.
    async fn visit(&self, group: &RaftGroup, state: &mut RetentionState) {
        let Some(led) = LedPartition::of(&self.dispatch.cluster, group) else { return };
        let work = timeout(PARTITION_TIMEOUT, self.free(&led, state));
        let work = work.map(|result| result.unwrap_or_else(|_| Err(led.timed_out())));
        attempt(&led, 2 * PARTITION_TIMEOUT, Box::pin(work)).await;
    }

    /// Removes what nobody has to finish, and takes the next step of a rewrite.
    async fn free(&self, led: &LedPartition<'_>, state: &mut RetentionState) -> Result<(), ApiError> {
        state.periods += 1;
        let mut blocker = None;
        if led.follow_map(state).await? && !led.is_partial_copy() {
            blocker = match led.map.cleanup(led.id.topic).is_queue {
                true => Box::pin(led.free_jobs(&self.dispatch, state)).await?,
                false => led.free_old_segments(&self.dispatch, state).await?,
            };
        }
        if led.may_rewrite() {
            blocker = Box::pin(self.rewriter.advance(led, &mut state.rewrite)).await?.or(blocker);
        }
        led.cluster.cleanup.update(led.group.id(), |work| work.block(blocker));
        Ok(())
    }
}
