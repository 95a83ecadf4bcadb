//! The rules for removing messages: deletion, retention, compaction, queues and erasure.

use std::collections::BTreeSet;

use super::{
    Answer, MINUTE_MS, Marker, Message, Model, Outcome, Place, Rejection, Skip, State, StoredText, Subscription, Topic,
    WEEK_MS, unspecified_if,
};
use crate::reference::mismatch::Mismatch;
use crate::reference::operations::{Filter, TopicName, Unhandled};

/// The model learns of an event a little after the broker, so a removal may seem to come this much too early.
const CLOCK_TOLERANCE_MS: u64 = 30_000;

/// The time in which a removal that has begun before a change must end.
const REMOVAL_TIME_MS: u64 = 5_000;

/// For how long a queue keeps a job after its end, unless its retention is shorter.
const FINISHED_MS: u64 = 10 * MINUTE_MS;

impl Topic {
    /// Whether the topic is compacted, and the message's partition has a later message with the same key.
    fn is_replaced(&self, place: Place) -> bool {
        let key = self.messages.get(&place).and_then(|message| message.content.key);
        let mut later = self.messages_in(place.partition).filter(|(other, _)| **other > place);
        self.settings.is_compacted && key.is_some() && later.any(|(_, message)| message.content.key == key)
    }
}

impl Subscription {
    /// The highest lost total that the broker may show.
    pub(crate) fn most_lost(&self) -> u64 {
        self.totals.lost + self.removed_unwanted
    }
}

impl Model {
    pub(super) fn delete_message(&mut self, name: TopicName, position: usize) -> Outcome {
        let place = self.topics.get(&name).and_then(|topic| topic.place_at(position));
        self.delete(name, vec![place.ok_or(Rejection::Unspecified)?])
    }

    pub(super) fn purge(&mut self, name: TopicName) -> Outcome {
        let topic = self.topic(name)?;
        // A purge makes room in a queue, and may or may not delete the copies that have waited for it.
        unspecified_if(self.may_receive(name))?;
        self.delete(name, topic.messages.keys().copied().collect())
    }

    /// A deleted message leaves all subscriptions uncounted, and its unsent dead letter is dropped.
    fn delete(&mut self, name: TopicName, places: Vec<Place>) -> Outcome {
        // A deleted message that is in flight can still be acknowledged, but the manual doesn't say how that counts.
        let is_held = |it: &Subscription| it.held(None).iter().any(|place| places.contains(place));
        unspecified_if(self.subscriptions_of(name).any(is_held))?;

        let count = places.len() as u64;
        for place in places {
            let seen_ms = self.topic(name)?.messages.get(&place).map_or(0, |message| message.seen_ms);
            self.forget(name, place);
            // A subscription that has never had a subscriber counts every offset that retention removes as lost.
            let unused = self.subscriptions.values_mut().filter(|it| it.topic == name && !it.has_had_consumer);
            unused.for_each(|subscription| subscription.removed_unwanted += 1);
            let partition = &mut self.topic_mut(name)?.partitions[place.partition as usize];
            partition.deleted.insert(place.offset);
            partition.newest_deleted_ms = partition.newest_deleted_ms.max(seen_ms);
        }
        Ok(Answer::Deleted(count))
    }

    fn forget(&mut self, name: TopicName, place: Place) {
        if let Some(topic) = self.topics.get_mut(&name) {
            topic.messages.remove(&place);
        }
        for subscription in self.subscriptions.values_mut().filter(|it| it.topic == name) {
            subscription.entries.remove(&place);
            subscription.unsent_letters.retain(|letter| letter.place != place);
        }
    }

    /// A partition works through its dead letters in order, so only an unsent one can delay the count of a lost one.
    pub(super) fn review_lost_letters(&mut self) {
        for Subscription { lost_letters, unsent_letters, .. } in self.subscriptions.values_mut() {
            lost_letters.retain(|lost| unsent_letters.iter().any(|it| it.place.partition == lost.partition));
        }
    }

    /// Whether retention may be about to remove the message of an unsent dead letter, which loses that letter.
    ///
    /// The model may not have seen the latest messages yet. So any message that is on its way may lead to an append
    /// which exceeds a limit on messages. A subscription's own letters can't, because the broker refuses loops.
    pub(crate) fn may_lose_letter(&self) -> bool {
        let senders = Vec::from_iter(self.subscriptions.values().filter(|it| !it.unsent_letters.is_empty()));
        let may_append = senders.len() > 1 || self.topics.values().any(|topic| !topic.incoming.is_empty());
        senders.iter().any(|sender| {
            let Some(topic) = self.topics.get(&sender.topic).filter(|it| !it.settings.is_queue) else { return false };
            let removable = self.removable(sender.topic);
            let may_exceed_limit = may_append && topic.settings.max_messages.is_some();
            may_exceed_limit || sender.unsent_letters.iter().any(|letter| removable.contains(&letter.place))
        })
    }

    pub(crate) fn is_owed(&self, name: TopicName, place: Place, message: &Message) -> bool {
        self.subscriptions_of(name).any(|subscription| subscription.owes(place, &message.content))
    }

    /// A queue reports a job that nobody has handled or owes, unless it drops such jobs or has no subscription.
    pub(crate) fn is_left_over(&self, name: TopicName, place: Place, message: &Message) -> bool {
        let keeps = self.topics[&name].settings.unhandled != Unhandled::Drop;
        let reports = keeps && self.subscriptions_of(name).next().is_some();
        reports && !message.is_handled && !self.is_owed(name, place, message)
    }

    /// Notes until when each job of a queue was owed. Only a single node is sure to lead without a break.
    pub(super) fn note_owed(&mut self) {
        for name in TopicName::ALL.iter().copied().filter(|_| self.setup.nodes == 1) {
            let Some(topic) = self.topics.get(&name).filter(|topic| topic.settings.is_queue) else { continue };
            let owed =
                Vec::from_iter(topic.messages.iter().map(|(place, message)| self.is_owed(name, *place, message)));

            let messages = self.topics.get_mut(&name).into_iter().flat_map(|topic| topic.messages.values_mut());
            for (message, is_owed) in messages.zip(owed) {
                message.owed_since_ms = is_owed.then(|| message.owed_since_ms.unwrap_or(self.now_ms));
                if message.owed_since_ms.is_some_and(|since_ms| since_ms + REMOVAL_TIME_MS <= self.now_ms) {
                    message.last_owed_ms = Some(self.now_ms);
                }
            }
        }
    }

    /// A new leader doesn't know when jobs have ended, and a change of the settings may shorten the time.
    pub(super) fn forget_times_of_ends(&mut self) {
        for message in self.topics.values_mut().flat_map(|topic| topic.messages.values_mut()) {
            message.owed_since_ms = None;
            message.last_owed_ms = None;
        }
    }

    /// A partition of a queue is full when its owed jobs reach the limit. The unhandled jobs count too, unless the
    /// queue drops them and has a subscription.
    pub(crate) fn is_full(&self, name: TopicName, partition: u32) -> bool {
        let Some(topic) = self.topics.get(&name).filter(|topic| topic.settings.is_queue) else { return false };
        let Some(limit) = topic.settings.max_messages else { return false };
        let keeps_unhandled =
            topic.settings.unhandled != Unhandled::Drop || self.subscriptions_of(name).next().is_none();
        let counted = topic.messages_in(partition).filter(|(place, message)| {
            self.is_owed(name, **place, message) || (keeps_unhandled && !message.is_handled)
        });
        counted.count() as u64 >= limit
    }

    pub(crate) fn has_full_partition(&self, name: TopicName) -> bool {
        let partitions = self.topics.get(&name).map_or(0, Topic::partition_count);
        (0..partitions).any(|partition| self.is_full(name, partition))
    }

    /// The messages that the broker may remove now.
    pub(crate) fn removable(&self, name: TopicName) -> Vec<Place> {
        let Some(topic) = self.topics.get(&name) else { return Vec::new() };
        let removable = topic.messages.iter().filter(|(place, message)| self.keeper(name, **place, message).is_none());
        removable.map(|(place, _)| *place).collect()
    }

    /// Returns a message that the broker must remove by now, and the rule that it breaks otherwise. A compacted topic
    /// must have been asked to compact.
    ///
    /// Ages count from the latest possible time of the append, so that no removal is demanded too early. Retention and
    /// queues free whole segments, so only a partition whose messages may all go must become empty.
    ///
    /// A deleted message that is within the limits keeps its segment, and so the older messages in it. Deleted messages
    /// thus never bring a removal forward, and the newest of them must be old enough too. A half message keeps its
    /// segment in the same way, even if it is discarded.
    pub(crate) fn overdue_removal(&self, name: TopicName) -> Option<(&'static str, Place)> {
        let mut youngest = self.clone();
        let Topic { messages, partitions, has_had_letter, has_been_named, is_copy, settings, .. } =
            youngest.topics.get_mut(&name)?;
        *has_had_letter |= *has_been_named;
        // Dead letters stay held if an unfiltered subscription may have passed one, which a copy can't rule out.
        let mut unfiltered = self.subscriptions_of(name).filter(|subscription| subscription.filter == Filter::None);
        let may_have_passed = unfiltered.any(|subscription| *is_copy || subscription.totals.unmatched > 0);
        settings.acknowledged_ms.take_if(|_| *has_had_letter && may_have_passed && !settings.is_queue);
        // A limit on messages needn't remove an owed message that shares its segment with newer ones.
        settings.max_messages.take_if(|_| !settings.is_queue);
        for (place, message) in messages {
            let partition = &partitions[place.partition as usize];
            let newest_unreadable_ms = partition.newest_deleted_ms.max(partition.newest_half_message_ms);
            message.appended_ms = message.seen_ms.max(newest_unreadable_ms) + 2 * CLOCK_TOLERANCE_MS;
        }
        for partition in partitions {
            partition.deleted.clear();
        }

        let topic = &self.topics[&name];
        let removable = youngest.removable(name);
        let messages_beside = |place: &Place| topic.messages_in(place.partition);
        if let Some(place) = removable.iter().find(|it| messages_beside(it).all(|(other, _)| removable.contains(other)))
        {
            let kind = match topic.settings.is_queue {
                true => "a queue that doesn't free its finished jobs",
                false => "retention that doesn't remove old messages",
            };
            return Some((kind, *place));
        }

        // A compaction waits until the subscriptions have settled all its messages.
        let is_settled = |place: &Place| !messages_beside(place).any(|(other, it)| self.is_owed(name, *other, it));
        let replaced = removable.iter().find(|place| topic.is_replaced(**place) && is_settled(place));
        replaced.map(|place| ("a compaction that leaves a replaced message", *place))
    }

    /// Notes which messages may be removed just before a change, because a rewrite that has begun doesn't stop for it.
    pub(super) fn note_removable(&mut self, name: TopicName) {
        let removable = self.removable(name);
        let messages = self.topics.get_mut(&name).into_iter().flat_map(|topic| &mut topic.messages);
        for (_, message) in messages.filter(|(place, _)| removable.contains(place)) {
            message.last_removable_ms = Some(self.now_ms);
        }
    }

    /// Forgets the reasons for which a removal may have been under way, once its time is over. A removal within that
    /// time may be noticed only after a long pause. So the caller must have read the logs with removable messages since
    /// it last told the model the time.
    pub(crate) fn end_removals_under_way(&mut self) {
        let now_ms = self.now_ms;
        let is_recent = |since_ms: &u64| now_ms < *since_ms + REMOVAL_TIME_MS;
        for topic in self.topics.values_mut() {
            for partition in &mut topic.partitions {
                partition.removals_ms.retain(is_recent);
            }
            for message in topic.messages.values_mut() {
                message.last_removable_ms = message.last_removable_ms.filter(is_recent);
            }
        }
    }

    fn is_older(&self, since_ms: u64, age_ms: Option<u64>) -> bool {
        age_ms.is_some_and(|age_ms| since_ms + age_ms <= self.now_ms + CLOCK_TOLERANCE_MS)
    }

    /// Law 1: says why a message must stay, if it must.
    pub(crate) fn keeper(&self, name: TopicName, place: Place, message: &Message) -> Option<&'static str> {
        let topic = &self.topics[&name];
        let is_under_way = message.last_removable_ms.is_some();
        if is_under_way && !self.is_owed(name, place, message) {
            return None;
        }
        if topic.settings.is_queue {
            return self.keeper_in_queue(name, place, message);
        }
        let settings = topic.settings;
        let in_partition = || topic.messages_in(place.partition);

        // A message is removed once it is beyond any one of the limits. Deleted messages may still count.
        let is_beyond_limit = |place: Place, message: &Message| {
            let later = in_partition().filter(|(other, _)| **other > place).count() as u64;
            let later = later + topic.partitions[place.partition as usize].deleted.range(place.offset..).count() as u64;
            self.is_older(message.appended_ms, settings.age_ms) || settings.max_messages.is_some_and(|it| later >= it)
        };
        if is_beyond_limit(place, message) {
            return None;
        }
        if self.is_owed(name, place, message) {
            return Some("owed");
        }
        if topic.is_replaced(place) {
            return None;
        }
        // A topic only trims, so a message also stays behind an earlier one that is kept and within the limits.
        let up_to_here = || in_partition().filter(|(other, it)| **other <= place && !is_beyond_limit(**other, it));
        // Without a subscription, the kept time is at least seven days, and a keyed topic has none.
        let kept_ms = match self.subscriptions_of(name).next() {
            Some(_) => settings.acknowledged_ms,
            None => settings.acknowledged_ms.filter(|_| !settings.is_keyed).map(|kept_ms| kept_ms.max(WEEK_MS)),
        };
        if !self.is_older(message.appended_ms, kept_ms) {
            Some("within its retention")
        } else if up_to_here().any(|(other, it)| self.is_owed(name, *other, it)) {
            Some("behind an owed one")
        } else if up_to_here().any(|(other, it)| self.awaits_redrive(name, *other, it)) {
            Some("held for a redrive")
        } else {
            None
        }
    }

    /// Law 6: a dead-letter topic holds each message until a redrive, unless an unfiltered subscription was given it.
    fn awaits_redrive(&self, name: TopicName, place: Place, message: &Message) -> bool {
        let mut policies = self.subscriptions.values().filter_map(|subscription| subscription.dead_letters);
        let holds_letters = self.topics[&name].has_had_letter || policies.any(|policy| policy.topic == name);
        let is_given = |it: &Subscription| match it.entries.get(&place).map(|entry| entry.state) {
            Some(State::Skipped(Skip::Filter)) => false,
            Some(State::Skipped(Skip::Start)) => {
                it.first_offsets.get(place.partition as usize).is_none_or(|first| place.offset >= *first)
            }
            _ => true,
        };
        let mut unfiltered = self.subscriptions_of(name).filter(|it| it.filter == Filter::None);
        holds_letters && !message.is_redriven && !unfiltered.any(is_given)
    }

    /// Says why a queue's job must stay, if it must.
    fn keeper_in_queue(&self, name: TopicName, place: Place, message: &Message) -> Option<&'static str> {
        let topic = &self.topics[&name];
        let settings = topic.settings;
        // Acknowledged messages are removed earlier from half of a limit on size.
        let stored = topic.messages_in(place.partition).count() as u64;
        // A removal that the driver has just noticed may have followed the cleanup's decision. It may also be a part of
        // the same trim, because the run adopts the part that was allowed before a step first.
        let partition = &topic.partitions[place.partition as usize];
        let stored = stored + (partition.deleted.len() + partition.removals_ms.len()) as u64;
        let is_short = settings.max_messages.is_some_and(|limit| stored >= limit / 2);
        let is_old = |since_ms: u64| is_short || self.is_older(since_ms, settings.acknowledged_ms);

        // A queue with a limit on size may have been short of space at any time, and then forgets these times.
        let finished_ms = settings.acknowledged_ms.map(|kept_ms| kept_ms.min(FINISHED_MS));
        let has_just_ended = message.last_owed_ms.is_some_and(|owed_ms| !self.is_older(owed_ms, finished_ms))
            && message.is_handled
            && settings.max_messages.is_none();

        if self.is_owed(name, place, message) {
            Some("owed")
        } else if !message.is_handled && self.subscriptions_of(name).next().is_none() {
            Some("in a queue without a subscription")
        } else if !message.is_handled && settings.unhandled != Unhandled::Drop {
            Some("unhandled")
        } else if !is_old(message.appended_ms) {
            Some("within its retention")
        } else if message.failed_ms.is_some_and(|failed_ms| !is_old(failed_ms)) {
            Some("kept for a redrive")
        } else if has_just_ended {
            Some("just finished")
        } else {
            None
        }
    }

    /// Validates and counts messages that have disappeared from a topic's log.
    pub(crate) fn adopt_removed(&mut self, name: TopicName, places: &[Place]) -> Result<(), Mismatch> {
        for place in places {
            if let Some(keeper) = self.keeper(name, *place, &self.topics[&name].messages[place]) {
                let stored = Vec::from_iter(self.topics[&name].messages.keys().map(Place::to_string));
                let detail = format!("{place} of {}", stored.join(", "));
                return Err(Mismatch::new(&format!("a removed message that is {keeper}"), name, detail));
            }
        }

        for place in places.iter().copied() {
            let Some(topic) = self.topics.get_mut(&name) else { continue };
            let Some(message) = topic.messages.get(&place) else { continue };
            let texts = self.texts.iter_mut().filter(|text| text.owner == message.content.data);
            texts.for_each(|text| text.was_cleaned_up = true);

            // Each message or letter that a subscription owed counts as lost.
            for subscription in self.subscriptions.values_mut().filter(|it| it.topic == name) {
                let letters = subscription.unsent_letters.iter().filter(|letter| letter.place == place);
                let letters = Vec::from_iter(letters.map(|letter| letter.place));
                subscription.totals.lost += letters.len() as u64;
                subscription.lost_letters.extend(letters);
                let entry = subscription.entries.get(&place);
                let is_lost = entry.is_some_and(|entry| subscription.is_in_backlog(entry, &message.content));
                match entry.map(|entry| entry.state) {
                    _ if is_lost => subscription.totals.lost += 1,
                    Some(State::Done | State::Dead | State::Expired) => {}
                    _ => subscription.removed_unwanted += 1,
                }
            }

            topic.partitions[place.partition as usize].removals_ms.push(self.now_ms);
            // The removal of the oldest message also frees the deleted ones before it.
            if topic.messages_in(place.partition).next().is_some_and(|(oldest, _)| *oldest == place) {
                topic.partitions[place.partition as usize].deleted.retain(|offset| *offset > place.offset);
            }
            self.forget(name, place);
        }

        self.do_background_work();
        Ok(())
    }

    /// Texts that must be readable on the nodes' disks: labels, the messages of schedules, and messages that no
    /// rewrite, removal or move to the tier can have touched.
    pub(crate) fn texts_on_disk(&self, may_have_rewritten: bool) -> Vec<&Marker> {
        let mut texts = Vec::from_iter(self.schedules.values().map(|schedule| &schedule.content.data));
        for (name, topic) in &self.topics {
            texts.push(&topic.label);
            if may_have_rewritten || topic.settings.is_queue {
                continue;
            }
            let newest = topic.messages.iter().filter(|(_, message)| self.now_ms < message.appended_ms + 5 * MINUTE_MS);
            let kept = newest.filter(|(place, message)| self.keeper(*name, **place, message).is_some());
            texts.extend(kept.map(|(_, message)| &message.content.data));
        }
        texts
    }

    /// The stored texts whose message or resource no longer exists.
    pub(crate) fn texts_to_erase(&self) -> Vec<&StoredText> {
        let mut existing: BTreeSet<&Marker> = BTreeSet::new();
        for topic in self.topics.values() {
            existing.insert(&topic.label);
            existing.extend(topic.messages.values().map(|message| &message.content.data));
            existing.extend(topic.incoming.iter().map(|(_, content)| &content.data));
        }
        existing.extend(self.subscriptions.values().map(|subscription| &subscription.label));
        existing.extend(self.schedules.values().map(|schedule| &schedule.content.data));
        existing.extend(self.half_messages.iter().map(|half| &half.content.data));
        self.texts.iter().filter(|text| !existing.contains(&text.owner)).collect()
    }
}
