//! The pauses before and after a step, without which its result would depend on the timing of the broker's tasks.
//!
//! A pause can hide a fault that loses jobs. So each pause is limited to the states that need it.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::mismatch::Mismatch;
use super::model::{Model, Rejection, TopicSettings};
use super::operations::{Action, Consumer, Name, Step};
use super::run::{NOTICE_TIME, Run};

/// The time between two reads during a pause. Retention closes a segment in one period and removes it in the next, so
/// it leaves each message for at least a second.
const READ_PAUSE: Duration = Duration::from_millis(250);

/// The topic's settings and the partition's end, by which retention decides whether to remove the oldest segment. The
/// current time is left out, because the run already pauses after every jump of the clocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RetentionState {
    settings: TopicSettings,
    /// The end of the partition, if the topic has a limit on messages.
    end_offset: Option<u64>,
}

/// Whether the removal of a policy makes a handled job of a queue unhandled. A leader reopens the messages of unsent
/// letters up to a second later. `before` and `after` are the model's states around the step.
pub(super) fn reopens_handled_job(step: Step, before: &Model, after: &Model) -> bool {
    let topic = step.topic(before).filter(|_| matches!(step, Step::UpdateSubscription { .. }));
    let topics = topic.and_then(|name| before.topics.get(&name).zip(after.topics.get(&name)));
    let Some((old, new)) = topics.filter(|(old, _)| old.settings.is_queue) else { return false };
    let mut handled = old.messages.iter().filter(|(_, message)| message.is_handled);
    handled.any(|(place, _)| new.messages.get(place).is_some_and(|message| !message.is_handled))
}

impl Run {
    /// Brings the broker into a state in which the manual determines the result of the step.
    pub(super) async fn prepare(&mut self, step: Step) -> Result<(), Mismatch> {
        self.await_skips(step).await?;
        match step {
            // A new filter applies only to the messages that the subscription hasn't reached.
            Step::UpdateSubscription { name, change } if change.filter.is_some() => {
                return self.prepare_filter_change(name).await;
            }
            // A letter whose partition has room arrives in this time, and the others go on waiting.
            _ if self.model.races_with_letter(step) => sleep(NOTICE_TIME).await,
            // A removal that is due happens in this time, so the model knows which jobs are left for the route.
            _ if self.model.routes_removable_job(step) => sleep(NOTICE_TIME).await,
            // A move of the leadership ends the leases of a stream or a share group, and delays the expiry of others.
            Step::Pull { name, .. } | Step::Settle { name, action: Action::Abandon, .. }
                if self.model.setup.nodes > 1 =>
            {
                let Some(subscription) = self.model.subscriptions.get(&name) else { return Ok(()) };
                if !subscription.consumer.keeps_leases() || matches!(step, Step::Settle { .. }) {
                    self.driver.await_preferred_leaders(subscription.topic).await?;
                }
            }
            // Only the present leader of a partition remembers the workers that have pulled.
            Step::DeleteGroup { name } => return self.prepare_group_deletion(name).await,
            // The pause after a failed attempt is measured by a leader's own clock.
            Step::Advance { .. } | Step::Restart {} | Step::Kill {} | Step::TransferLeaders { .. } => {
                return self.await_retries().await;
            }
            Step::Copy { paused, .. } => return self.prepare_copy(paused).await,
            // A queue notices that it is full within a second.
            _ if self.model.clone().apply(step) == Err(Rejection::Refused("QUEUE_FULL")) => sleep(NOTICE_TIME).await,
            _ => return Ok(()),
        }
        self.catch_up().await
    }

    /// A snapshot, a crash or a copy loses the skips that aren't committed yet. If the subscription is then paused and
    /// gets a wider filter, it delivers those messages.
    async fn await_skips(&mut self, step: Step) -> Result<(), Mismatch> {
        let loses_skips = matches!(step, Step::Snapshot { .. } | Step::Kill {} | Step::Copy { .. });
        if !loses_skips || self.skips_committed_at <= Instant::now() {
            return Ok(());
        }
        sleep_until(self.skips_committed_at).await;
        self.catch_up().await
    }

    /// Whether retention may have got new work in a topic that is no queue. Retention removes messages that
    /// subscriptions still owe, so the next step's result would depend on which of the two comes first.
    ///
    /// A removable message can outlast its pause, because a deleted message keeps its segment, or because an erased one
    /// no longer counts towards a limit. A later append or a lower limit may then remove it, although no further
    /// message becomes removable. So the message gets another pause after each such change.
    pub(super) fn awaits_retention(&mut self) -> bool {
        let mut removable = BTreeMap::new();
        for (name, topic) in self.model.topics.iter().filter(|(_, topic)| !topic.settings.is_queue) {
            let settings = topic.settings;
            for place in self.model.removable(*name) {
                let end_offset = settings.max_messages.map(|_| topic.partitions[place.partition as usize].end_offset);
                removable.insert((*name, place), RetentionState { settings, end_offset });
            }
        }

        let has_new_work = removable.iter().any(|(message, state)| self.awaited_removals.get(message) != Some(state));
        self.awaited_removals = removable;
        has_new_work
    }

    /// Pauses, but goes on reading the logs while messages are awaited. A post names its message only by an id, which
    /// the driver can't learn once retention has removed the message.
    pub(super) async fn sleep_and_read(&mut self, pause: Duration) -> Result<(), Mismatch> {
        let end = Instant::now() + pause;
        while Instant::now() + READ_PAUSE < end {
            let topics = self.model.topics.keys().copied();
            let awaiting = Vec::from_iter(topics.filter(|topic| self.model.awaited_in(*topic).is_some()));
            if awaiting.is_empty() {
                break;
            }
            sleep(READ_PAUSE).await;
            // A post that doesn't fit yet stays, and is judged after the pause.
            let _ = self.adopt_posts();
            self.observe(&awaiting).await?;
        }
        sleep_until(end).await;
        Ok(())
    }

    /// Lets a subscription that has had a consumer reach the messages that it would reach in time anyway.
    async fn prepare_filter_change(&mut self, name: Name) -> Result<(), Mismatch> {
        let Some(subscription) = self.model.subscriptions.get(&name).filter(|it| it.has_had_consumer) else {
            return Ok(());
        };
        if !subscription.runs_by_itself() && self.model.is_running(subscription) {
            self.pull_and_release(name).await?;
        }
        sleep(NOTICE_TIME).await;
        self.catch_up().await
    }

    /// If the group is a share group, lets a native worker pull from the leaders that will handle the deletion.
    async fn prepare_group_deletion(&mut self, name: Name) -> Result<(), Mismatch> {
        let share_group = self.model.subscriptions.get(&name).filter(|it| it.consumer == Consumer::ShareGroup);
        let Some(topic) = share_group.map(|subscription| subscription.topic) else { return Ok(()) };
        if self.model.setup.nodes > 1 {
            self.driver.await_preferred_leaders(topic).await?;
        }
        self.pull_and_release(name).await?;
        self.catch_up().await
    }

    /// Waits for pending retries, and compares the whole source with the model before it is copied.
    async fn prepare_copy(&mut self, paused: bool) -> Result<(), Mismatch> {
        self.await_retries().await?;
        // A paused push subscription can't repeat the skips that its source hadn't committed yet.
        if paused {
            sleep(NOTICE_TIME).await;
        }
        self.audit().await
    }
}
