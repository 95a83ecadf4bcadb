//! Brings a partition into line with the cluster map: its subscriptions, and a queue's bitmap of handled jobs.

use futures::future::try_join_all;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::jobs::JobsStep;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::subscription::EndsStep;
use quorate_model::{PartitionCommand, PartitionMachine};

use super::RetentionState;
use crate::log::led_partition::LedPartition;
use crate::platform::error::ApiError;
use crate::platform::limits::RETENTION_PROPOSAL_TIME;

/// The most subscriptions that are begun or ended by one round of proposals.
const COMMANDS_AT_ONCE: usize = 256;

impl LedPartition<'_> {
    /// Opens or closes the bitmap, begins missing subscriptions, and ends deleted ones. Returns whether the partition
    /// now has everything that holds messages. Until then, nothing may be removed as finished.
    pub(super) async fn follow_map(&self, state: &mut RetentionState) -> Result<bool, ApiError> {
        let is_copy = self.is_copy();
        if !is_copy {
            self.follow_queue().await?;
        }
        let seen = (self.map.version, self.look(|machine| machine.subscriptions().len()));
        if state.followed != Some(seen) {
            let commands = self.look(|machine| self.subscription_changes(machine, is_copy));
            try_join_all(commands.iter().map(|command| self.commit(command, RETENTION_PROPOSAL_TIME))).await?;
            if commands.len() == COMMANDS_AT_ONCE {
                return Ok(false);
            }
            state.followed = (commands.is_empty() && !is_copy).then_some(seen);
        }
        Box::pin(self.ensure_letters_are_held()).await
    }

    /// The commands that end deleted subscriptions, and begin new ones. A copy gets the new ones from its source.
    fn subscription_changes(&self, machine: &PartitionMachine, is_copy: bool) -> Vec<PartitionCommand> {
        let deleted = machine.subscriptions().ids().filter(|id| self.map.has_ended(*id));
        let ends = deleted.map(|subscription| PartitionCommand::EndSubscription { subscription });

        let all = self.map.subscriptions_of(self.id.topic).iter();
        let new = all.filter(|info| !is_copy && machine.subscriptions().get(info.id).is_none());
        let router = &self.cluster.router;
        let beginnings = new.map(|info| router.begin_subscription(&self.map, info.id, info.start_of(self.id.index)));
        ends.chain(beginnings).take(COMMANDS_AT_ONCE).collect()
    }

    /// Gives a queue a confirmed bitmap, and closes the bitmap of any other topic. A closed bitmap is dropped once all
    /// its messages are removed.
    async fn follow_queue(&self) -> Result<(), ApiError> {
        let closed_at = self.look(|machine| machine.jobs().handled.as_ref().map(|handled| handled.closed_at));
        if self.map.cleanup(self.id.topic).is_queue {
            if closed_at != Some(None) {
                self.propose(CleanupStep::Jobs(JobsStep::Record(true))).await?;
            }
            if self.look(|machine| machine.jobs().handled.as_ref().is_some_and(|handled| !handled.is_confirmed())) {
                // Nothing shows whether a job that is older than the bitmap was done, so it counts as unhandled.
                self.propose(CleanupStep::Ends(EndsStep::Confirm(OffsetSet::default()))).await?;
            }
        } else if closed_at.is_some_and(|end| end.is_none_or(|end| end <= self.look(PartitionMachine::log_start))) {
            // This node's map may be older than the change that has made the topic a queue.
            let newest = Box::pin(self.with_newest_map()).await;
            if newest.is_some_and(|newest| !newest.map.cleanup(self.id.topic).is_queue) {
                self.propose(CleanupStep::Jobs(JobsStep::Record(false))).await?;
            }
        }
        Ok(())
    }
}
