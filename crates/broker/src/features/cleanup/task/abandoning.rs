//! Ends the deleted subscriptions of a queue.
//!
//! A job counts as handled once any consumer has acknowledged it. So a route that archives every job would hide that
//! the workers' subscription was deleted with a backlog. The jobs that a deleted subscription *owed*, which are those
//! that it still had to process, therefore become unhandled again (docs/design/retention.md).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_model::access::is_redrive;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::subscription::EndsStep;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionMachine, SubscriptionId};
use tokio::time::Instant;

use super::needed::Holder;
use super::{CleanupState, LedPartition};
use crate::platform::error::ApiError;

/// The most deleted subscriptions that are ended in one period, so that the partition's other cleanup gets its time.
const SUBSCRIPTIONS_AT_ONCE: usize = 64;

/// The longest search for the jobs of one deleted subscription, during which the queue frees nothing. If it takes
/// longer, as in an outage of the tier, all jobs that weren't searched yet count as owed.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(120);

/// The search for the jobs that one deleted subscription owed.
#[derive(Clone)]
pub(super) struct DeletedSearch {
    subscription: SubscriptionId,
    /// The end of the log when the leader noticed the deletion.
    end: Offset,
    began: Instant,
    /// The progress of the searches of the log and the lanes, for this subscription alone.
    state: CleanupState,
}

impl LedPartition<'_> {
    /// Whether the partition has a deleted subscription whose owed jobs aren't marked as abandoned yet. The queue must
    /// free nothing until they are.
    pub(super) fn has_jobs_to_abandon(&self) -> bool {
        self.look(|machine| machine.abandoning(&self.map).next().is_some())
    }

    /// Ends deleted subscriptions, and marks the jobs that they owed as abandoned. An unfinished search continues in
    /// the next period.
    pub(super) async fn abandon_jobs(&self, state: &mut CleanupState) -> Result<(), ApiError> {
        let deleted = self.look(|machine| Vec::from_iter(machine.abandoning(&self.map).take(SUBSCRIPTIONS_AT_ONCE)));
        for subscription in deleted {
            let is_consumer = state.redrive_marks != Some(subscription) && !is_planted(Bug::DeletionAbandonsNothing);
            let owed =
                if is_consumer { self.owed_by_deleted(state, subscription).await? } else { Some(OffsetSet::default()) };
            let Some(owed) = owed else { return Ok(()) };
            self.propose(CleanupStep::Ends(EndsStep::Abandon { subscription, owed })).await?;
        }
        state.deleted_search = None;

        let marks = self.map.subscriptions_of(self.id.topic).iter().find(|it| is_redrive(it.name.as_str()));
        state.redrive_marks = marks.map(|it| it.id).or(state.redrive_marks);
        Ok(())
    }

    /// Continues the search for the jobs that a deleted subscription still had to process. Returns `None` until the
    /// search is complete.
    ///
    /// Only the node's memory has the subscription's filter now. Without the filter, every unsettled job is owed.
    async fn owed_by_deleted(
        &self,
        state: &mut CleanupState,
        id: SubscriptionId,
    ) -> Result<Option<OffsetSet>, ApiError> {
        // The results of the last period are reused, unless the filter has changed since then.
        let unwanted = state.unwanted.get(&id);
        let lane_offsets = &state.lane_offsets;
        state.deleted_search.take_if(|search| search.subscription != id);
        let search = state.deleted_search.get_or_insert_with(|| {
            let unwanted = BTreeMap::from_iter(unwanted.map(|unwanted| (id, unwanted.clone())));
            let end = self.look(PartitionMachine::stable_offset);
            let state = CleanupState { unwanted, lane_offsets: lane_offsets.clone(), ..CleanupState::default() };
            Box::new(DeletedSearch { subscription: id, end, began: Instant::now(), state })
        });

        let is_overdue = search.began.elapsed() >= SEARCH_TIME_MAX;
        let filter = self.cluster.map.deleted_filter(id).filter(|_| !is_overdue).unwrap_or_default();
        let holder = |machine: &_| vec![Holder::of_subscription(machine, id, "", &filter, Offset::ZERO)];
        let settled = self.settled_by(&mut search.state, holder).await?;
        let usage = self.usage(&mut search.state, &settled).await?;
        if usage.present.count(&(usage.searched_end..search.end)) > 0 && !is_overdue {
            return Ok(None);
        }

        let mut owed = usage.needed.within(&(Offset::ZERO..search.end));
        owed.compress();
        Ok(Some(owed))
    }
}
