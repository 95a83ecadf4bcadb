//! Counts the messages that subscriptions lose when a limit or a client moves the log start.
//!
//! A trim is the command that moves the log start. A plain trim counts each removed offset as lost if it is unsettled
//! in the log's own lane. That is wrong for messages with a priority or a delay, for those that a subscription passes,
//! and for offsets without a message: deleted, aborted and compacted ones, and those of gaps. In these cases the leader
//! counts the owed messages, and proposes the result with the trim.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use quorate_model::access::is_redrive;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::subscription::{Accounting, Lost};
use quorate_model::{Offset, PartitionCommand, PartitionMachine, Reply};
use tokio::time::Instant;

use super::{Goal, Scans};
use crate::log::led_partition::LedPartition;
use crate::platform::error::ApiError;
use crate::platform::limits::RETENTION_PROPOSAL_TIME;

/// The longest search before a removal. A limit must hold even if a filter can't keep up with the publishers, so the
/// messages that are unsearched by then count as lost.
const SEARCH_TIME: Duration = Duration::from_secs(2);

impl Scans {
    /// Trims the log to `to`, and counts the removed messages that subscriptions owe as lost.
    pub(crate) async fn trim_and_count(&self, led: &LedPartition<'_>, to: Offset) -> Result<Reply, ApiError> {
        let _trim_lock = led.group.lock_trims().await;
        let command = match self.count_lost(led, to).await? {
            Some(lost) => {
                let removed = led.look(PartitionMachine::log_start)..to;
                PartitionCommand::Account(Accounting::Trim { removed, lost })
            }
            None => PartitionCommand::TrimTo { offset: to },
        };
        led.commit(&command, RETENTION_PROPOSAL_TIME).await
    }

    /// The number of messages that each subscription loses by a trim to `to`. Returns `None` if a plain trim counts
    /// them correctly. That includes a trim to the present log start, whose only purpose is to remove the empty log
    /// segments that rewrites leave.
    ///
    /// The caller must hold the guard of `RaftGroup::lock_trims` until its command is applied.
    pub(crate) async fn count_lost(&self, led: &LedPartition<'_>, to: Offset) -> Result<Option<Vec<Lost>>, ApiError> {
        if !led.needs_count(to) {
            return Ok(None);
        }

        // A trim that has timed out, or that an earlier leader has proposed, may be in the log and not applied yet. It
        // would make the count invalid. Committing a trim that removes nothing waits for the earlier entries.
        led.commit(&PartitionCommand::TrimTo { offset: Offset::ZERO }, RETENTION_PROPOSAL_TIME).await?;
        if led.look(PartitionMachine::log_start) >= to {
            return Ok(None);
        }
        Ok(Some(self.backlogs_before(led, to).await?.into_iter().map(|(lost, _)| lost).collect()))
    }

    /// For each subscription, the messages before `to` that it would lose by their removal, and their number. An unsent
    /// dead letter is left out, because its loss is counted when it can't be sent.
    pub(crate) async fn backlogs_before(
        &self,
        led: &LedPartition<'_>,
        to: Offset,
    ) -> Result<Vec<(Lost, OffsetSet)>, ApiError> {
        // The caller's map may be as old as the rewrite that asks.
        let Some(led) = &LedPartition::of(led.cluster, led.group) else { return Ok(Vec::new()) };
        led.begin_subscriptions_before(to).await?;

        let subscriptions = led.map.subscriptions_of(led.id.topic);
        let until = Instant::now() + SEARCH_TIME;
        join_all(subscriptions.iter().map(|info| self.backlog_of(led, info, Goal::Before(to), until))).await;

        // The positions are read again, because messages that were acknowledged during the search aren't lost.
        let mut backlogs = Vec::new();
        for info in subscriptions {
            let (backlog, generation) = self.backlog_of(led, info, Goal::Before(to), until).await;
            let offsets = backlog.offsets.within(&(Offset::ZERO..to));
            backlogs.push((Lost { subscription: info.id, generation, messages: offsets.len() }, offsets));
        }
        Ok(backlogs)
    }
}

impl LedPartition<'_> {
    /// Begins the subscriptions that start before `to` and have no state in the partition yet. A subscription that
    /// began only after a trim would count every offset from its start to the log start as a lost message.
    async fn begin_subscriptions_before(&self, to: Offset) -> Result<(), ApiError> {
        if self.look(PartitionMachine::is_importing) || self.map.is_importing(self.id.topic) {
            return Ok(());
        }

        let mut commands = Vec::new();
        for info in self.map.subscriptions_of(self.id.topic) {
            let start = info.start_of(self.id.index);
            if start < to && self.look(|machine| machine.subscriptions().get(info.id).is_none()) {
                commands.push(self.cluster.router.begin_subscription(&self.map, info.id, start));
            }
        }

        let commits: Vec<_> = commands.iter().map(|command| self.commit(command, RETENTION_PROPOSAL_TIME)).collect();
        try_join_all(commits).await?;
        Ok(())
    }

    /// Whether a plain trim to `to` could count other messages as lost than the owed ones.
    fn needs_count(&self, to: Offset) -> bool {
        let subscriptions = self.map.subscriptions_of(self.id.topic);
        let may_pass = subscriptions.iter().any(|info| !info.filter.is_empty() || is_redrive(info.name.as_str()));
        self.look(|machine| {
            if subscriptions.is_empty() || machine.is_importing() || to <= machine.log_start() {
                return false;
            }
            let from = machine.first_offset().min(to);
            let readable = self.group.without_aborted(machine.deleted().kept(from..to).collect());
            let messages: u64 = readable.iter().map(|range| self.group.count_present(range)).sum();
            may_pass || machine.lanes().ends().next().is_some() || messages < to.get() - from.get()
        })
    }
}
