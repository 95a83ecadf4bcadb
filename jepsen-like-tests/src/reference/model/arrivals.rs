//! The rules for routed copies, dead letters and occurrences that wait for a full queue.
//!
//! The model doesn't know the partition for which such a message waits. While only some partitions are full, the
//! message may therefore arrive at any moment, and the run can't wait for it.

use super::{Model, Place, Subscription};
use crate::reference::operations::{Name, Step, TopicName};

impl Subscription {
    /// Whether a seek has reopened the message of an unsent dead letter.
    fn has_letter_of_unsettled_message(&self) -> bool {
        let mut entries = self.unsent_letters.iter().filter_map(|letter| self.entries.get(&letter.place));
        entries.any(|entry| !entry.is_settled())
    }
}

impl Model {
    /// Whether messages wait for a queue in which some partitions are full and others have room.
    fn may_receive_during_step(&self, name: TopicName) -> bool {
        let has_room = |count: u32| (0..count).any(|partition| !self.is_full(name, partition));
        self.may_receive(name)
            && self.has_full_partition(name)
            && self.topics.get(&name).is_some_and(|topic| has_room(topic.partition_count()))
    }

    /// Whether the result of a step depends on whether a waiting message arrives before or after it. A pull isn't
    /// such a step, because its reply shows the order.
    pub(super) fn races_with_arrival(&self, step: Step) -> bool {
        let topic_of = |name: Name| self.subscriptions.get(&name).map(|subscription| subscription.topic);
        let topic = match step {
            Step::Publish { topic, .. } | Step::PublishOnce { topic } | Step::SetGroupOffsets { topic, .. } => {
                Some(topic)
            }
            // Without a start, a queue's subscription gets the job in either order, unless another one handles it.
            Step::CreateSubscription { topic, options, .. }
                if options.start.is_some() || self.subscriptions_of(topic).any(Subscription::runs_by_itself) =>
            {
                Some(topic)
            }
            Step::Seek { name, .. }
            | Step::SeekToTime { name, .. }
            | Step::DeleteSubscription { name, force: false } => topic_of(name),
            Step::UpdateSubscription { name, change } if change.filter.is_some() => topic_of(name),
            Step::Pause { name } | Step::DeleteSubscription { name, .. } => {
                topic_of(name).filter(|_| self.subscriptions.get(&name).is_some_and(Subscription::runs_by_itself))
            }
            Step::Redrive { name } => {
                self.subscriptions.get(&name).and_then(|it| it.dead_letters).map(|policy| policy.topic)
            }
            _ => None,
        };
        topic.is_some_and(|topic| self.may_receive_during_step(topic))
    }

    /// Whether a step drops, stops or changes a dead letter that may be on its way to a partition with room, or
    /// changes whether that letter handles its job.
    pub(crate) fn races_with_letter(&self, step: Step) -> bool {
        self.subscriptions.values().any(|sender| {
            let Some(policy) = sender.dead_letters else { return false };
            // A step may overtake the letters of a subscription that has a consumer. The run adopts those afterwards.
            let is_self_running = |name: Name| name == sender.name && sender.runs_by_itself();
            let affects_letters = match step {
                Step::DeleteMessage { topic, .. } | Step::Purge { topic } | Step::DeleteTopic { topic } => {
                    topic == sender.topic
                }
                Step::UpdateTopic { topic, change } => topic == policy.topic && change.tiered.is_some(),
                Step::UpdateSubscription { name, change } => is_self_running(name) && change.attempts.is_some(),
                Step::DeleteSubscription { name, .. } => is_self_running(name),
                // A letter doesn't handle a job that is being retried, and these steps begin or end a retry.
                Step::Settle { name, .. }
                | Step::Seek { name, .. }
                | Step::SeekToTime { name, .. }
                | Step::SeekToMessage { name, .. }
                | Step::SeekToSnapshot { name } => name == sender.name && sender.has_letter_of_unsettled_message(),
                Step::Revoke { .. } | Step::SetMode { closed: true } => true,
                _ => false,
            };
            affects_letters && !sender.unsent_letters.is_empty() && self.may_receive_during_step(policy.topic)
        })
    }

    /// Whether a subscription's delivery may be of a message that has arrived since the last look at the logs.
    pub(crate) fn may_be_late_arrival(&self, name: Name, place: Place) -> bool {
        let topic = self.subscriptions.get(&name).and_then(|subscription| self.topics.get(&subscription.topic));
        let partition = topic.and_then(|topic| topic.partitions.get(place.partition as usize));
        // A message that arrives in another topic can be routed on to this one.
        partition.is_some_and(|partition| place.offset >= partition.end_offset)
            && self.topics.keys().any(|topic| self.may_receive(*topic))
    }
}
