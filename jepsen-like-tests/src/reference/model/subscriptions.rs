//! The rules for creating, changing, moving and deleting subscriptions and routes.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Answer, Content, DeadLetterPolicy, Entry, MINUTE_MS, Message, Model, Outcome, Place, Rejection, Route, Sender,
    Skip, State, Subscription, TextKind, Topic, Totals, only_one_of, refuse_if, unspecified_if,
};
use crate::reference::operations::{
    Caller, Consumer, Filter, LogEnd, Name, Role, SubscriptionChange, SubscriptionOptions, TopicName,
};

impl Subscription {
    /// The topics to which the subscription's route and dead letters lead.
    pub(crate) fn destinations(&self) -> impl Iterator<Item = TopicName> {
        self.route.map(|route| route.to).into_iter().chain(self.dead_letters.map(|policy| policy.topic))
    }

    /// Law 4: without a start, a subscription gets a queue's unhandled jobs, and none of a topic's messages.
    fn begin(&mut self, topic: &Topic, start: Option<LogEnd>) {
        for (place, message) in &topic.messages {
            let is_given = start.map_or(topic.settings.is_queue && !message.is_handled, |end| end == LogEnd::Earliest);
            self.entries.insert(*place, Entry::new(if is_given { State::Open } else { State::Skipped(Skip::Start) }));
        }
        if start != Some(LogEnd::Earliest) {
            self.first_offsets = topic.partitions.iter().map(|partition| partition.end_offset).collect();
        }
        self.removed_unwanted = topic.partitions.iter().map(|partition| partition.deleted.len() as u64).sum();
    }

    /// Whether a route without a policy may fail for a copy. It then retries for ever, and its attempts can't be
    /// predicted.
    pub(super) fn may_retry_for_ever(&self, is_compacted: impl Fn(TopicName) -> bool) -> bool {
        self.dead_letters.is_none() && self.route.is_some_and(|route| route.transforms || is_compacted(route.to))
    }

    /// Applies a change. The caller becomes the owner of each destination that the change adds. A topic to which the
    /// subscription already publishes keeps its owner, who is the same for routed copies and for dead letters.
    fn change(&mut self, change: SubscriptionChange, new_owner_of: impl Fn(TopicName) -> Option<Caller>) {
        let old_route = self.route;
        let old_policy = self.dead_letters;
        let owner_of = |topic: TopicName| {
            let of_route = old_route.filter(|old| old.to == topic).map(|old| old.owner);
            let of_policy = old_policy.filter(|old| old.topic == topic).map(|old| old.owner);
            of_route.or(of_policy).unwrap_or_else(|| new_owner_of(topic))
        };

        self.filter = change.filter.unwrap_or(self.filter);
        self.has_backoff = change.backoff.unwrap_or(self.has_backoff);
        if let Some(to) = change.route_to {
            self.route = Some(Route { to, transforms: change.transforms, owner: owner_of(to) });
        }
        if let Some(attempts) = change.attempts {
            self.dead_letters =
                change.dead_letters.map(|topic| DeadLetterPolicy { topic, attempts, owner: owner_of(topic) });
        }
    }
}

impl Model {
    pub(super) fn create_subscription(
        &mut self,
        name: Name,
        topic: TopicName,
        options: SubscriptionOptions,
        change: SubscriptionChange,
    ) -> Outcome {
        let consumer = options.consumer.unwrap_or(Consumer::Pull);
        let caller = options.by.unwrap_or(Caller::Admin);
        // A route has no consumer, and keeps the order of keys by itself.
        unspecified_if(change.route_to.is_some() && (consumer != Consumer::Pull || options.ordered))?;
        // These consumers have rules of their own for ordering keys.
        unspecified_if(options.ordered && matches!(consumer, Consumer::PubSub | Consumer::ShareGroup))?;
        // A share group may find the links of an earlier one, and can't have the name of a consumer group.
        let is_group_name_used = self.used_group_names.contains(&name) || self.consumer_groups.contains_key(&name);
        unspecified_if(consumer == Consumer::ShareGroup && is_group_name_used)?;

        // The broker may find a loop through the existing subscription of this name.
        unspecified_if(self.subscriptions.contains_key(&name) && change.route_to.or(change.dead_letters).is_some())?;

        let runs_by_itself = consumer == Consumer::Push || change.route_to.is_some();
        let mut subscription = Subscription {
            name,
            label: self.next_marker(0),
            topic,
            owner: self.owner_for(caller, topic, Role::Reader),
            consumer,
            route: None,
            filter: Filter::None,
            has_changed_filter: false,
            has_lost_ends: false,
            dead_letters: None,
            has_backoff: false,
            is_ordered: options.ordered,
            is_paused: options.paused,
            has_had_consumer: runs_by_itself,
            first_used_ms: runs_by_itself.then_some(self.now_ms),
            first_offsets: Vec::new(),
            entries: BTreeMap::new(),
            unsent_letters: Vec::new(),
            lost_letters: Vec::new(),
            snapshot: None,
            totals: Totals::default(),
            removed_unwanted: 0,
        };
        subscription.change(change, |to| self.owner_for(caller, to, Role::Publisher));
        only_one_of([
            self.check_permission(caller, topic, Role::Reader),
            subscription.destinations().try_for_each(|to| self.check_permission(caller, to, Role::Publisher)),
            refuse_if(self.subscriptions.contains_key(&name), "SUBSCRIPTION_EXISTS"),
            self.check_destinations(&subscription),
            self.check_room_for_subscription(),
        ])?;

        subscription.begin(self.topic(topic)?, options.start);
        self.store_text(TextKind::Label, None);
        self.subscriptions.insert(name, subscription);
        self.note_named_topic(name);
        if consumer == Consumer::ShareGroup {
            self.used_group_names.insert(name);
        }
        Ok(Answer::Done)
    }

    fn note_named_topic(&mut self, name: Name) {
        if let Some(policy) = self.subscriptions[&name].dead_letters {
            self.topics.entry(policy.topic).and_modify(|topic| topic.has_been_named = true);
        }
    }

    fn check_destinations(&self, subscription: &Subscription) -> Result<(), Rejection> {
        let mut topics = [subscription.topic].into_iter().chain(subscription.destinations());
        let letters = subscription.dead_letters.map(|policy| policy.topic);
        let is_compacted = |name: TopicName| self.topics.get(&name).is_some_and(|topic| topic.settings.is_compacted);
        unspecified_if(subscription.may_retry_for_ever(is_compacted))?;
        only_one_of([
            topics.try_for_each(|topic| self.topic(topic).map(drop)),
            refuse_if(letters.is_some_and(is_compacted) || self.has_cycle_of_letters(subscription), "INVALID_ARGUMENT"),
            self.check_loops(subscription),
        ])
    }

    /// Whether dead-letter policies alone lead from a subscription back to its topic.
    fn has_cycle_of_letters(&self, changed: &Subscription) -> bool {
        let mut reached = BTreeSet::from_iter(changed.dead_letters.map(|policy| policy.topic));
        for _ in TopicName::ALL {
            let senders = self.subscriptions.values().filter(|sender| reached.contains(&sender.topic));
            reached.extend(Vec::from_iter(senders.filter_map(|sender| Some(sender.dead_letters?.topic))));
        }
        reached.contains(&changed.topic)
    }

    /// Refuses a path of routes and dead-letter policies that leads back to a route's topic.
    fn check_loops(&self, changed: &Subscription) -> Result<(), Rejection> {
        let others = self.subscriptions.values().filter(|it| it.name != changed.name);
        let all = Vec::from_iter(others.chain([changed]));
        let leads_to = |from: TopicName, to: TopicName| {
            let mut reached = BTreeSet::from([from]);
            for _ in TopicName::ALL {
                let next = all.iter().filter(|it| reached.contains(&it.topic)).flat_map(|it| it.destinations());
                reached.extend(Vec::from_iter(next));
            }
            reached.contains(&to)
        };
        refuse_if(all.iter().any(|it| it.route.is_some_and(|route| leads_to(route.to, it.topic))), "ROUTE_LOOP")?;
        // A loop that leaves a route by its dead letters is accepted, and could pass a failing message around for ever.
        let mut routes = all.iter().filter(|it| it.route.is_some());
        unspecified_if(routes.any(|it| it.dead_letters.is_some_and(|policy| leads_to(policy.topic, it.topic))))
    }

    pub(super) fn update_subscription(&mut self, name: Name, change: SubscriptionChange) -> Outcome {
        let changes_nothing = change.filter.is_none() && change.backoff.is_none() && change.attempts.is_none();
        unspecified_if(changes_nothing && change.route_to.is_none())?;
        // The manual doesn't say which of two missing resources is reported.
        unspecified_if(!self.subscriptions.contains_key(&name) && change.route_to.or(change.dead_letters).is_some())?;
        let old = self.subscription(name)?;
        // Nor does it say which retry policy applies to a post that is open during the change.
        unspecified_if(old.consumer == Consumer::Push && change.backoff.is_some() && !old.held(None).is_empty())?;
        let mut new = old.clone();
        let owner = self.owner_for(Caller::Admin, old.topic, Role::Publisher);
        new.change(change, |_| owner);
        // A route can't be added after the creation.
        let adds_route = old.route.is_none() && new.route.is_some();
        only_one_of([refuse_if(adds_route, "INVALID_ARGUMENT"), self.check_destinations(&new)])?;
        // A message that has already used up the new attempts gets one more, but a share group may end it without that.
        let is_exhausted = |it: &Entry| new.dead_letters.is_some_and(|policy| it.failed_attempts >= policy.attempts);
        let has_exhausted = new.entries.values().any(|entry| !entry.is_settled() && is_exhausted(entry));
        unspecified_if(new.consumer == Consumer::ShareGroup && has_exhausted)?;
        unspecified_if(new.dead_letters.is_none() && old.has_letter_with_doubtful_end())?;
        unspecified_if(new.dead_letters.is_none() && self.reopens_failure_in_stopped_route(&new))?;
        let has_new_filter = new.filter != old.filter;
        unspecified_if(has_new_filter && self.depends_on_read_ahead(old, &new))?;

        // The driver makes sure that a consumer has reached every message before the filter changes.
        if has_new_filter && old.has_had_consumer {
            self.reach_messages(name);
        }
        let (subscription, topic) = self.subscription_with_topic(name)?;
        subscription.change(change, |_| owner);
        if has_new_filter {
            subscription.snapshot = None;
            subscription.has_changed_filter = true;
        }
        // Law 7: without a policy, the unsent dead letters are delivered again, because no state may lack an exit.
        if subscription.dead_letters.is_none() {
            for letter in std::mem::take(&mut subscription.unsent_letters) {
                subscription.reopen(letter.place, topic);
            }
        }
        self.note_named_topic(name);
        Ok(Answer::Done)
    }

    /// Whether a route that isn't running has an unsent letter for a message that its condition doesn't take. Without a
    /// policy, that message is reopened, and the manual doesn't say whether it is backlog until the route runs again.
    fn reopens_failure_in_stopped_route(&self, subscription: &Subscription) -> bool {
        let mut messages = subscription.unsent_letters.iter().filter_map(|it| self.entry_at(subscription, it.place));
        subscription.route.is_some()
            && !self.is_running(subscription)
            && messages.any(|(entry, it)| entry.state == State::Dead && subscription.verdict(it) != Some(true))
    }

    /// Whether a message's fate under a new filter depends on how far the leader has read ahead.
    fn depends_on_read_ahead(&self, subscription: &Subscription, new: &Subscription) -> bool {
        let is_running = self.is_running(subscription);
        let mut open = self.entries_of(subscription).filter(|(_, entry, _)| !entry.is_settled());
        subscription.has_had_consumer
            && open.any(|(_, entry, content)| {
                // The driver lets the old filter pass a due message, or fail for it, before the change.
                let old_verdict = subscription.verdict(content);
                let is_reached = is_running && content.is_due(self.now_ms) && old_verdict != Some(true);
                let is_decided = is_reached && !entry.has_retry();
                old_verdict != new.verdict(content) && !is_decided
            })
    }

    pub(super) fn set_paused(&mut self, name: Name, is_paused: bool) -> Outcome {
        let (subscription, _) = self.subscription_with_topic(name)?;
        subscription.is_paused = is_paused;
        Ok(Answer::Done)
    }

    pub(super) fn seek_to_end(&mut self, name: Name, end: LogEnd) -> Outcome {
        self.seek(name, |_| Some(end == LogEnd::Earliest))
    }

    /// Law 3: a seek to a time delivers the later messages again, and skips the older ones unless they are owed.
    /// Like every seek, it ends all leases.
    pub(super) fn seek_to_time(&mut self, name: Name, minutes_ago: u64, force: bool) -> Outcome {
        let time_ms = self.now_ms.saturating_sub(minutes_ago * MINUTE_MS);
        let mut later = BTreeSet::new();
        let topic = self.topic(self.subscription(name)?.topic)?;
        for (place, message) in &topic.messages {
            // The publish time of a dead letter or a half message precedes its append, and the model doesn't know it.
            let may_be_half = topic.partitions[place.partition as usize].newest_half_message_ms > 0;
            let earliest_ms = if may_be_half || message.content.letter.is_some() { 0 } else { message.appended_ms };
            let is_near = earliest_ms < time_ms + MINUTE_MS && time_ms < message.seen_ms + MINUTE_MS;
            unspecified_if(minutes_ago > 0 && is_near)?;
            if minutes_ago > 0 && earliest_ms > time_ms {
                later.insert(*place);
            }
        }
        let owed = if force { Vec::new() } else { self.backlog(self.subscription(name)?) };
        self.end_leases(|subscription| subscription.name == name);
        self.seek(name, |place| (later.contains(&place) || !owed.contains(&place)).then(|| later.contains(&place)))
    }

    /// Moves only the message's partition.
    pub(super) fn seek_to_message(&mut self, name: Name, position: usize) -> Outcome {
        self.seek_to_place(name, self.place_for(name, position)?)
    }

    fn seek_to_place(&mut self, name: Name, target: Place) -> Outcome {
        self.seek(name, |place| (place.partition == target.partition).then_some(place >= target))
    }

    /// Applies a seek whose offset the driver has chosen before the latest removals. Its message may be gone too.
    pub(crate) fn adopt_seek(&mut self, name: Name, target: Place) -> Outcome {
        let answer = self.seek_to_place(name, target)?;
        self.do_background_work();
        Ok(answer)
    }

    /// The place of a message in a subscription's topic.
    pub(crate) fn place_for(&self, name: Name, position: usize) -> Result<Place, Rejection> {
        let topic = self.subscriptions.get(&name).and_then(|subscription| self.topics.get(&subscription.topic));
        topic.and_then(|topic| topic.place_at(position)).ok_or(Rejection::Unspecified)
    }

    /// After a seek, the messages before the position are skipped, and all later ones are open with no attempts.
    /// `is_later` returns `None` for a message that stays as it is. A cancellation outlasts a seek.
    fn seek(&mut self, name: Name, is_later: impl Fn(Place) -> Option<bool>) -> Outcome {
        let (subscription, _) = self.subscription_with_topic(name)?;
        for (place, entry) in &mut subscription.entries {
            match is_later(*place) {
                None => {}
                // Only the record of cancellations still has a message before the position.
                Some(is_later) if entry.state == State::Cancelled => entry.is_end_uncertain = !is_later,
                Some(is_later) => *entry = Entry::new(if is_later { State::Open } else { State::Skipped(Skip::Start) }),
            }
        }
        Ok(Answer::Done)
    }

    /// A snapshot records exactly which messages are settled.
    pub(super) fn take_snapshot(&mut self, name: Name) -> Outcome {
        let (subscription, topic) = self.subscription_with_topic(name)?;
        let settled = subscription.entries.iter().filter(|(_, entry)| entry.is_settled());
        subscription.snapshot =
            Some((settled.map(|(place, entry)| (*place, entry.state)).collect(), topic.partition_count()));
        Ok(Answer::Done)
    }

    /// Partitions that were added after the snapshot stay as they are.
    pub(super) fn seek_to_snapshot(&mut self, name: Name) -> Outcome {
        let subscription = self.subscriptions.get_mut(&name).ok_or(Rejection::Unspecified)?;
        let (settled, partitions) = subscription.snapshot.clone().ok_or(Rejection::Unspecified)?;
        subscription.has_lost_ends = true;
        for (place, entry) in subscription.entries.iter_mut().filter(|(place, _)| place.partition < partitions) {
            let has_unsent_letter = subscription.unsent_letters.iter().any(|letter| letter.place == *place);
            match (entry.state, settled.get(place)) {
                (State::Cancelled, _) => {}
                (_, None) => *entry = Entry::new(State::Open),
                // An unsent letter outlasts a seek, and the restored end decides whether its message can be reopened.
                (state, Some(end)) if has_unsent_letter && state != *end => {
                    *entry = Entry { is_end_uncertain: true, ..Entry::new(*end) };
                }
                (_, Some(State::Done)) => *entry = Entry { is_end_uncertain: true, ..Entry::new(State::Done) },
                (State::Open | State::Held, Some(_)) => *entry = Entry::new(State::Skipped(Skip::Start)),
                (_, Some(_)) => entry.is_end_uncertain = true,
            }
        }
        Ok(Answer::Done)
    }

    /// Law 6: a redrive reopens the message of each dead letter once, and marks the letter. If that message is gone,
    /// has expired or was skipped, the subscription gets a copy instead. A letter stays unmarked, and is unavailable,
    /// if a route's condition still fails for it, or if its copy would go to a keyed or compacted topic.
    pub(super) fn redrive(&mut self, name: Name) -> Outcome {
        let subscription = self.subscription(name)?;
        let policy = subscription.dead_letters.ok_or(Rejection::Refused("INVALID_ARGUMENT"))?;
        unspecified_if(!subscription.unsent_letters.is_empty() || !self.is_permitted(subscription))?;
        let source = self.topic(subscription.topic)?;
        let mut marked = Vec::new();
        let mut reopened = BTreeSet::new();
        let mut copies = Vec::new();
        let mut unavailable = 0;
        for (place, letter) in self.topic(policy.topic)?.messages.iter().filter(|(_, letter)| !letter.is_redriven) {
            let origin = letter.content.letter.as_ref();
            let Some(origin) = origin.filter(|it| it.subscription == name && it.topic == subscription.topic) else {
                continue;
            };
            let original = self.original_of(subscription, origin.place, letter);
            let fails_again = subscription.route.is_some() && subscription.verdict(&letter.content).is_none();
            if fails_again || (original.is_none() && (source.settings.is_keyed || source.settings.is_compacted)) {
                unavailable += 1;
                continue;
            }

            marked.push(*place);
            if let Some(entry) = original {
                // The manual doesn't cover a message that has been reopened in another way, or that has two letters.
                unspecified_if(entry.state != State::Dead || entry.is_end_uncertain || !reopened.insert(origin.place))?;
            } else {
                let Content { data, key, kind, .. } = letter.content.clone();
                let copy = Content { data, key, kind, redriven_to: Some((origin.topic, name)), ..Content::default() };
                copies.push((Sender::Redrive(origin.place.partition % source.partition_count()), copy));
            }
        }
        unspecified_if(!copies.is_empty() && self.has_full_partition(subscription.topic))?;

        let (subscription, source) = self.subscription_with_topic(name)?;
        source.incoming.extend(copies);
        for place in reopened {
            subscription.reopen(place, source);
        }
        let letters = self.topic_mut(policy.topic)?;
        for place in &marked {
            letters.mark_handled(*place);
            letters.messages.entry(*place).and_modify(|letter| letter.is_redriven = true);
        }
        Ok(Answer::Redriven { redriven: u32::try_from(marked.len()).unwrap_or(u32::MAX), unavailable })
    }

    /// The entry of a letter's message, if a redrive can reopen it. The message must have the letter's publish time,
    /// which rules out a routed copy of a letter, and a message of a recreated topic.
    fn original_of<'a>(&self, subscription: &'a Subscription, place: Place, letter: &Message) -> Option<&'a Entry> {
        let original = self.topics[&subscription.topic].messages.get(&place)?;
        let entry = subscription.entries.get(&place)?;
        // A seek to a snapshot settles a message without skipping it.
        let is_skipped = entry.state == State::Skipped(Skip::Start) && !subscription.has_lost_ends;
        let is_same = original.publish_number == letter.publish_number;
        (is_same && !is_skipped && !original.content.has_expired(self.now_ms)).then_some(entry)
    }

    /// Law 3: another subscription may have handled the owed jobs, so only a queue's last one needs no `force`.
    pub(super) fn delete_subscription(&mut self, name: Name, force: bool) -> Outcome {
        let subscription = self.subscription(name)?;
        let settings = self.topic(subscription.topic)?.settings;
        let owes = self.entries_of(subscription).any(|(place, _, content)| subscription.owes(place, content));
        let has_other = self.subscriptions_of(subscription.topic).count() > 1;
        refuse_if(settings.is_queue && owes && has_other && !force, "WOULD_DROP_MESSAGES")?;

        self.note_removable(subscription.topic);
        self.subscriptions.remove(&name);
        Ok(Answer::Done)
    }
}

impl Subscription {
    /// Whether the message of an unsent dead letter has got another end after a seek, which the broker may have lost.
    /// Without a policy, the broker delivers the message again unless it knows that end. The manual doesn't cover this.
    fn has_letter_with_doubtful_end(&self) -> bool {
        let mut entries = self.unsent_letters.iter().filter_map(|letter| self.entries.get(&letter.place));
        entries.any(|entry| match entry.state {
            State::Open | State::Held | State::Dead => false,
            State::Skipped(Skip::Filter) => true,
            _ => self.may_hide_end(entry),
        })
    }

    /// Gives a dead message new attempts, which makes it unhandled even if another subscription has handled it. A
    /// message that has failed again since a seek keeps its attempts, but becomes unhandled too.
    fn reopen(&mut self, place: Place, topic: &mut Topic) {
        let Some(entry) = self.entries.get_mut(&place) else { return };
        if entry.state == State::Dead {
            *entry = Entry { is_redriven: true, ..Entry::new(State::Open) };
        }
        if let Some(message) = topic.messages.get_mut(&place).filter(|_| entry.has_retry()) {
            message.is_handled = false;
        }
    }
}
