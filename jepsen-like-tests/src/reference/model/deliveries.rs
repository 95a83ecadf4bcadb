//! The rules of delivery: which messages a consumer gets, and how each delivery ends.

use super::{
    Answer, Content, Entry, LetterAttributes, Marker, Model, Outcome, Place, Skip, State, Subscription, Topic,
    refuse_if, unspecified_if,
};
use crate::reference::mismatch::Mismatch;
use crate::reference::operations::{Consumer, Filter, Kind, Name};

/// A message that a consumer has received. A protocol that doesn't show a field leaves it `None`.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) place: Place,
    pub(crate) data: Marker,
    pub(crate) attempt: Option<u32>,
    pub(crate) last_error: Option<Option<Marker>>,
}

impl Topic {
    pub(super) fn mark_handled(&mut self, place: Place) {
        if let Some(message) = self.messages.get_mut(&place) {
            message.is_handled = true;
        }
    }
}

impl Subscription {
    /// Whether the subscription takes a message. `None`: its filter fails. A missing attribute is a failure only in a
    /// route with a policy.
    pub(crate) fn verdict(&self, content: &Content) -> Option<bool> {
        // Law 6: the copy of a redrive is for one subscription. As for a reopened message, only a route filters it.
        match content.redriven_to.filter(|(topic, _)| *topic == self.topic) {
            Some((_, name)) if name != self.name => return Some(false),
            Some(_) if self.route.is_none() => return Some(true),
            _ => {}
        }
        match (self.filter, content.kind) {
            (Filter::None, _) => Some(true),
            (Filter::HasKind, kind) => Some(kind.is_some()),
            (Filter::HasA, kind) => Some(kind == Some(Kind::A)),
            (_, None) => (self.route.is_none() || self.dead_letters.is_none()).then_some(false),
            (Filter::IsA, Some(kind)) => Some(kind == Kind::A),
            (Filter::IsB, Some(kind)) => Some(kind == Kind::B),
            (Filter::FailsForB, Some(kind)) => (kind == Kind::A).then_some(true),
        }
    }

    /// The verdict for an unsettled message. A message that was attempted before is delivered regardless.
    pub(super) fn takes(&self, entry: &Entry, content: &Content) -> Option<bool> {
        let was_attempted = entry.state == State::Held || entry.failed_attempts > 0;
        let is_exempt = was_attempted || (entry.is_redriven && self.route.is_none());
        if is_exempt { Some(true) } else { self.verdict(content) }
    }

    /// Laws 2 and 5: a backlog has the unsettled messages that the filter doesn't pass. Without a filter, nothing reads
    /// a message before its turn, so the copy of another subscription's redrive counts until then.
    pub(crate) fn is_in_backlog(&self, entry: &Entry, content: &Content) -> bool {
        !entry.is_settled() && (self.filter == Filter::None || self.takes(entry, content) != Some(false))
    }

    /// Whether the subscription still has to process a message, or to publish its dead letter.
    pub(crate) fn owes(&self, place: Place, content: &Content) -> bool {
        self.entries.get(&place).is_some_and(|entry| self.is_in_backlog(entry, content))
            || self.unsent_letters.iter().any(|letter| letter.place == place)
    }

    /// Whether the broker may have lost a message's end.
    pub(super) fn may_hide_end(&self, entry: &Entry) -> bool {
        entry.is_end_uncertain || (entry.state == State::Done && self.has_changed_filter)
    }

    /// The failed attempts of a message while it is unsettled, and those of its unsent dead letters, which outlast a
    /// seek.
    pub(crate) fn failed_attempts_at(&self, place: Place) -> impl Iterator<Item = u32> {
        let letters = self.unsent_letters.iter().filter(move |letter| letter.place == place);
        let unsettled = self.entries.get(&place).filter(|entry| !entry.is_settled());
        letters.map(|letter| letter.attempts).chain(unsettled.map(|entry| entry.failed_attempts))
    }

    /// The messages that the consumer holds: all, or only the one at this position, modulo their number.
    pub(crate) fn held(&self, only: Option<usize>) -> Vec<Place> {
        let held = self.entries.iter().filter(|(_, entry)| entry.state == State::Held);
        let held = Vec::from_iter(held.map(|(place, _)| *place));
        match only.and_then(|position| position.checked_rem(held.len())) {
            Some(position) => vec![held[position]],
            None => held,
        }
    }

    /// Whether the broker itself consumes the subscription.
    pub(crate) fn runs_by_itself(&self) -> bool {
        self.route.is_some() || self.consumer == Consumer::Push
    }

    /// Ends a message as dead, and queues its letter.
    pub(super) fn dead_letter(&mut self, place: Place, topic: &mut Topic, now_ms: u64) {
        let Some(entry) = self.entries.get_mut(&place) else { return };
        entry.state = State::Dead;
        self.totals.dead_lettered += 1;
        self.unsent_letters.push(LetterAttributes {
            topic: self.topic,
            place,
            subscription: self.name,
            attempts: entry.failed_attempts,
            last_error: entry.last_error.clone(),
        });
        if let Some(message) = topic.messages.get_mut(&place) {
            message.first_failed_ms.get_or_insert(now_ms);
            message.failed_ms = self.first_used_ms;
        }
    }

    /// Ends a message without handling it.
    pub(super) fn skip(&mut self, place: Place, reason: Skip) {
        self.entries.insert(place, Entry::new(State::Skipped(reason)));
        self.totals.unmatched += u64::from(reason == Skip::Filter);
    }

    /// Ends a message as done, expired or cancelled, each of which handles it.
    pub(super) fn handle(&mut self, place: Place, end: State, topic: &mut Topic) {
        self.entries.entry(place).and_modify(|entry| entry.state = end);
        match end {
            State::Done => self.totals.acknowledged += 1,
            State::Expired => self.totals.expired += 1,
            _ => self.totals.cancelled += 1,
        }
        topic.mark_handled(place);
    }
}

impl Model {
    pub(crate) fn entries_of<'a>(
        &'a self,
        subscription: &'a Subscription,
    ) -> impl Iterator<Item = (Place, &'a Entry, &'a Content)> {
        let messages = self.topics.get(&subscription.topic).into_iter().flat_map(|topic| &topic.messages);
        messages.filter_map(|(place, message)| Some((*place, subscription.entries.get(place)?, &message.content)))
    }

    pub(super) fn entry_at<'a>(
        &'a self,
        subscription: &'a Subscription,
        place: Place,
    ) -> Option<(&'a Entry, &'a Content)> {
        let message = self.topics.get(&subscription.topic)?.messages.get(&place)?;
        Some((subscription.entries.get(&place)?, &message.content))
    }

    pub(crate) fn backlog(&self, subscription: &Subscription) -> Vec<Place> {
        let owed =
            self.entries_of(subscription).filter(|(_, entry, content)| subscription.is_in_backlog(entry, content));
        owed.map(|(place, ..)| place).collect()
    }

    /// Whether a subscription delivers: it isn't paused, and its owners have their permissions.
    pub(crate) fn is_running(&self, subscription: &Subscription) -> bool {
        !subscription.is_paused && self.is_permitted(subscription)
    }

    /// The open messages whose delay and whose pause after a failed attempt are over, and that can be read.
    pub(super) fn due<'a>(
        &'a self,
        subscription: &'a Subscription,
    ) -> impl Iterator<Item = (Place, &'a Entry, &'a Content)> {
        let is_running = self.is_running(subscription);
        self.entries_of(subscription).filter(move |(place, entry, content)| {
            let is_due = content.is_due(self.now_ms) && entry.retry_at_ms <= self.now_ms;
            is_running && entry.state == State::Open && is_due && !self.is_blocked(subscription, *place)
        })
    }

    /// Law 5: without a policy, a message for which the filter fails stays open until it expires.
    pub(crate) fn failures<'a>(
        &'a self,
        subscription: &'a Subscription,
    ) -> impl Iterator<Item = (Place, &'a Entry, &'a Content)> {
        self.entries_of(subscription).filter(|(_, entry, content)| {
            let fails = entry.state == State::Open && subscription.takes(entry, content).is_none();
            fails && subscription.dead_letters.is_none() && !content.has_expired(self.now_ms)
        })
    }

    /// Whether a message is such a failure, or lies behind one in its lane. Retries are in no lane.
    pub(crate) fn is_blocked(&self, subscription: &Subscription, place: Place) -> bool {
        let Some((entry, content)) = self.entry_at(subscription, place) else { return false };
        let lane =
            |place: Place, content: &Content| (place.partition, content.priority, content.deliver_at_ms.is_some());
        self.failures(subscription).any(|(other, other_entry, other_content)| {
            let is_earlier = (other_content.deliver_at_ms, other) < (content.deliver_at_ms, place);
            let has_same_lane = lane(other, other_content) == lane(place, content);
            other == place || (has_same_lane && is_earlier && !entry.has_retry() && !other_entry.has_retry())
        })
    }

    pub(crate) fn retry_times_ms(&self) -> impl Iterator<Item = u64> {
        let entries = self.subscriptions.values().flat_map(|subscription| subscription.entries.values());
        entries.filter(|entry| entry.state == State::Open && entry.retry_at_ms > 0).map(|entry| entry.retry_at_ms)
    }

    /// Whether a pull would end a message of a subscription whose leader may already have done so by reading ahead.
    /// The driver then pulls, so that the result is definite.
    pub(crate) fn needs_pull(&self, subscription: &Subscription) -> bool {
        let ends_when_reached = |(_, entry, content): (Place, &Entry, &Content)| {
            let is_delivered = subscription.takes(entry, content) == Some(true) && !content.has_expired(self.now_ms);
            subscription.is_in_backlog(entry, content) && !is_delivered
        };
        subscription.has_had_consumer && !subscription.runs_by_itself() && self.due(subscription).any(ends_when_reached)
    }

    /// A consumer reaches the due messages. It skips those that the filter excludes for good, ends expired ones, and
    /// makes dead letters of those for which the filter fails.
    pub(crate) fn reach_messages(&mut self, name: Name) {
        let Ok(subscription) = self.subscription(name) else { return };
        let now_ms = self.now_ms;
        let end_of = |(place, entry, content): (Place, &Entry, &Content)| match subscription.takes(entry, content) {
            Some(false) => Some((place, State::Skipped(Skip::Filter))),
            _ if content.has_expired(now_ms) => Some((place, State::Expired)),
            Some(true) => None,
            None => Some((place, State::Dead)),
        };
        let ends = Vec::from_iter(self.due(subscription).filter_map(end_of));

        let Ok((subscription, topic)) = self.subscription_with_topic(name) else { return };
        for (place, end) in ends {
            match end {
                State::Skipped(reason) => subscription.skip(place, reason),
                State::Dead => subscription.dead_letter(place, topic, now_ms),
                _ => subscription.handle(place, end, topic),
            }
        }
    }

    /// A leader that reads ahead may publish the dead letter of a failed filter before the driver has pulled.
    pub(super) fn adopt_failed_filter(&mut self, content: &Content) -> Option<()> {
        let letter = content.letter.as_ref()?;
        let subscription = self.subscriptions.get(&letter.subscription).filter(|it| it.topic == letter.topic)?;
        let (_, entry, original) = self.due(subscription).find(|(place, ..)| *place == letter.place)?;
        if subscription.has_had_consumer
            && original.data == content.data
            && subscription.takes(entry, original).is_none()
        {
            let now_ms = self.now_ms;
            let (subscription, topic) = self.subscription_with_topic(letter.subscription).ok()?;
            subscription.dead_letter(letter.place, topic, now_ms);
        }
        Some(())
    }

    /// The messages that a consumer may get next.
    ///
    /// In an ordered subscription, a key has one message in flight, and a failed message blocks its key, except
    /// for a higher priority once the retry is due. Until then, it blocks even the due retries of its key. A message
    /// waits for the earlier ones of its key, unless a priority, a delay or a redrive overrides the order.
    pub(crate) fn deliverable(&self, subscription: &Subscription) -> Vec<Place> {
        let is_wanted = |entry: &Entry, content: &Content| subscription.takes(entry, content) == Some(true);
        let waits_for_key = |place: Place, entry: &Entry, content: &Content| {
            let others = self.entries_of(subscription).filter(|(other, other_entry, other_content)| {
                let has_same_key = other.partition == place.partition && other_content.key == content.key;
                *other != place && has_same_key && !other_entry.is_settled() && is_wanted(other_entry, other_content)
            });
            Vec::from_iter(others).into_iter().any(|(other, other_entry, other_content)| {
                let has_same_lane = other_content.priority == content.priority
                    && other_content.deliver_at_ms.or(content.deliver_at_ms).is_none();
                let is_in_order = has_same_lane && !entry.is_redriven && !other_entry.is_redriven;
                let rank = |it: &Content| (it.priority, it.deliver_at_ms.is_some());
                let goes_first = rank(content) > rank(other_content) || (entry.is_redriven && place < other);
                let awaits_retry = other_entry.retry_at_ms > self.now_ms;
                let has_failed = other_entry.failed_attempts > entry.failed_attempts && !goes_first;
                let is_begun = other_entry.state == State::Held || awaits_retry || has_failed;
                is_begun || (is_in_order && other < place && entry.failed_attempts == 0)
            })
        };
        let deliverable = self.due(subscription).filter(|(place, entry, content)| {
            let is_blocked = subscription.is_ordered && content.key.is_some() && waits_for_key(*place, entry, content);
            is_wanted(entry, content) && !content.has_expired(self.now_ms) && !is_blocked
        });
        deliverable.map(|(place, ..)| place).collect()
    }

    /// Returns the number of messages that a pull gets. [`Model::adopt_delivery`] is told which ones.
    pub(super) fn pull(&mut self, name: Name, count: u32) -> Outcome {
        let subscription = self.subscription(name)?;
        // Routes and push subscriptions refuse pulls.
        unspecified_if(count == 0 || (subscription.consumer != Consumer::Pull && !self.is_permitted(subscription)))?;
        unspecified_if(subscription.runs_by_itself() && !self.is_permitted(subscription))?;
        refuse_if(subscription.runs_by_itself(), "INVALID_ARGUMENT")?;
        refuse_if(!self.is_permitted(subscription), "PERMISSION_DENIED")?;

        let is_stream = subscription.consumer == Consumer::Stream;
        let now_ms = self.now_ms;
        let (subscription, _) = self.subscription_with_topic(name)?;
        subscription.has_had_consumer = true;
        subscription.first_used_ms.get_or_insert(now_ms);
        // Only a pull that asks for more messages than there are is sure to reach all of them. A stream never does.
        if self.deliverable_count(name) < count as usize && !is_stream {
            self.reach_messages(name);
        }
        Ok(Answer::Delivered(self.deliverable_count(name).min(count as usize)))
    }

    /// An ordered subscription delivers one message of each key at a time.
    fn deliverable_count(&self, name: Name) -> usize {
        let Ok(subscription) = self.subscription(name) else { return 0 };
        let mut deliverable = self.deliverable(subscription);
        if subscription.is_ordered {
            let key_of = |place: &Place| Some((place.partition, self.entry_at(subscription, *place)?.1.key?));
            deliverable.sort_by_key(key_of);
            deliverable.dedup_by(|a, b| key_of(a).is_some() && key_of(a) == key_of(b));
        }
        deliverable.len()
    }

    /// Validates a delivery. The consumer then holds the message.
    pub(crate) fn adopt_delivery(&mut self, name: Name, delivery: &Delivery) -> Result<(), Mismatch> {
        let detail = format!("{name} got {delivery:?}");
        let Ok(subscription) = self.subscription(name) else {
            return Err(Mismatch::in_cluster("a delivery of a deleted subscription", detail));
        };
        let mismatch = |kind: &str| Mismatch::new(kind, subscription.topic, detail.clone());
        let place = delivery.place;
        let (entry, content) =
            self.entry_at(subscription, place).ok_or_else(|| mismatch("a delivery of a removed message"))?;
        let deliverable = self.deliverable(subscription);
        if !deliverable.contains(&place) {
            return Err(mismatch(&format!("a delivery of a message that is {}", self.describe(subscription, place))));
        }
        if delivery.data != content.data {
            return Err(mismatch("a delivery with wrong data"));
        }
        if delivery.attempt.is_some_and(|attempt| attempt != entry.failed_attempts + 1) {
            return Err(mismatch("a delivery with a wrong attempt"));
        }
        if delivery.last_error.as_ref().is_some_and(|error| *error != entry.last_error) {
            return Err(mismatch("a delivery with a wrong last error"));
        }

        if let Ok((subscription, _)) = self.subscription_with_topic(name) {
            subscription.entries.entry(place).and_modify(|entry| {
                entry.state = State::Held;
                entry.is_post_abandoned = false;
            });
        }
        Ok(())
    }

    /// After a pull, no message that is left in a partition may have a higher priority than one that was delivered.
    pub(crate) fn check_priorities(&self, name: Name, delivered: &[Delivery]) -> Result<(), Mismatch> {
        let Ok(subscription) = self.subscription(name) else { return Ok(()) };
        let messages = &self.topics[&subscription.topic].messages;
        let priority = |place: &Place| messages.get(place).map(|message| message.content.priority);
        // A retry may wait for another consumer.
        let is_first_attempt = |place: &Place| subscription.entries[place].failed_attempts == 0;
        for left in self.deliverable(subscription).into_iter().filter(is_first_attempt) {
            let mut in_partition = delivered.iter().filter(|it| it.place.partition == left.partition);
            if let Some(lower) = in_partition.find(|it| priority(&it.place) < priority(&left)) {
                let detail = format!("{name} got {} before {left}", lower.place);
                return Err(Mismatch::new("a delivery before one of a higher priority", subscription.topic, detail));
            }
        }
        Ok(())
    }

    /// Delivers up to `count` messages, as a broker might. The generator uses this in place of a broker.
    pub(crate) fn deliver_first(&mut self, name: Name, count: usize) {
        for _ in 0..count {
            let Some(place) = self.subscription(name).ok().and_then(|it| self.deliverable(it).first().copied()) else {
                return;
            };
            if let Ok((subscription, _)) = self.subscription_with_topic(name) {
                subscription.entries.entry(place).and_modify(|entry| entry.state = State::Held);
            }
        }
    }

    /// A cancel ends a message that is scheduled, waiting or retrying, and on request one that is running.
    /// Repeating it gives the same answer.
    pub(super) fn cancel(&mut self, name: Name, position: usize, even_if_running: bool) -> Outcome {
        let place = self.place_for(name, position)?;
        let subscription = self.subscription(name)?;
        unspecified_if(!self.is_permitted(subscription))?;
        let states = self.states_of(subscription, place);
        let ends_lease = even_if_running && matches!(states, ["running"]);
        // The manual doesn't say what a member of a share group learns of a record that it has lost in this way.
        unspecified_if(ends_lease && subscription.consumer == Consumer::ShareGroup)?;
        let is_in_time = ends_lease || matches!(states, ["scheduled" | "waiting" | "retrying"]);

        let now_ms = self.now_ms;
        let (subscription, topic) = self.subscription_with_topic(name)?;
        subscription.first_used_ms.get_or_insert(now_ms);
        if is_in_time {
            subscription.handle(place, State::Cancelled, topic);
        }
        Ok(Answer::Cancelled(subscription.entries[&place].state == State::Cancelled))
    }

    /// The state that the API shows for a message. A second one is `unknown`, where the broker may have lost the end.
    pub(crate) fn states_of(&self, subscription: &Subscription, place: Place) -> &'static [&'static str] {
        let Some((entry, content)) = self.entry_at(subscription, place) else { return &["unknown"] };
        match (entry.state, subscription.may_hide_end(entry)) {
            (State::Open, _) if subscription.takes(entry, content) == Some(false) => &["unknown"],
            // A route may have passed a message without a kind before it got its policy.
            (State::Open, _) if subscription.takes(entry, content).is_none() && content.kind.is_none() => &["unknown"],
            (State::Open, _) if content.has_expired(self.now_ms) => &["expired"],
            (State::Open, _) if entry.failed_attempts > 0 => &["retrying"],
            (State::Open, _) if !content.is_due(self.now_ms) => &["scheduled"],
            (State::Open, _) => &["waiting"],
            (State::Held, _) => &["running"],
            (State::Cancelled, _) => &["cancelled"],
            (State::Skipped(_), _) => &["unknown"],
            (State::Done, false) => &["done"],
            (State::Done, true) => &["done", "unknown"],
            (State::Dead, false) => &["dead"],
            (State::Dead, true) => &["dead", "unknown"],
            (State::Expired, false) => &["expired"],
            (State::Expired, true) => &["expired", "unknown"],
        }
    }

    /// The state of a message in words that are more exact than those of the API.
    pub(crate) fn describe(&self, subscription: &Subscription, place: Place) -> &'static str {
        let Some((entry, content)) = self.entry_at(subscription, place) else { return "removed" };
        match (entry.state, subscription.takes(entry, content)) {
            (State::Open, Some(false)) if !content.is_due(self.now_ms) => "scheduled and excluded by its filter",
            (State::Open, Some(false)) => "excluded by its filter",
            (State::Open, None) if !self.is_running(subscription) => "failing its filter in a pause",
            (State::Open, None) => "failing its filter",
            (State::Open, _) if content.has_expired(self.now_ms) => "past its expiry",
            (State::Skipped(Skip::Start), _) => "skipped by its start",
            (State::Skipped(Skip::Filter), _) => "skipped by its filter",
            (State::Dead, _) if subscription.unsent_letters.iter().any(|it| it.place == place) => "letter pending",
            _ => self.states_of(subscription, place)[0],
        }
    }
}
