//! The rules for creating, changing and deleting topics.

use std::collections::BTreeMap;

use super::{
    Answer, HOUR_MS, MINUTE_MS, Model, Outcome, Partition, Rejection, Sender, TextKind, Topic, TopicSettings, WEEK_MS,
    only_one_of, refuse_if, unspecified_if,
};
use crate::reference::operations::{Resource, TopicChange, TopicName, Unhandled};

impl TopicSettings {
    /// A new topic has a kept time of seven days, unless it is keyed.
    pub(crate) fn initial(is_keyed: bool) -> Self {
        Self {
            is_keyed,
            is_queue: false,
            is_compacted: false,
            refuses_limits: false,
            is_tiered: false,
            unhandled: Unhandled::Report,
            max_messages: None,
            age_ms: None,
            acknowledged_ms: (!is_keyed).then_some(WEEK_MS),
        }
    }

    /// Returns the settings after a change, whether or not they are valid together.
    pub(crate) fn changed(self, change: TopicChange) -> Self {
        let limit = |new: Option<u64>, unit: u64, old: Option<u64>| new.map_or(old, |it| (it > 0).then_some(it * unit));
        let is_queue = change.queue.unwrap_or(self.is_queue);
        // Making a topic a queue removes its limit on age.
        let old_age_ms = self.age_ms.filter(|_| !is_queue);
        // A topic that stops being a queue keeps its acknowledged messages again, and can't keep unhandled ones.
        let stops_being_queue = self.is_queue && !is_queue;
        // Law 8: the default kept time would override a longer limit, so it ends when another retention is chosen.
        let chooses = change.age_minutes.or(change.max_messages).is_some() || is_queue || change.compact == Some(true);
        let ends_default = chooses && self.acknowledged_ms == Some(WEEK_MS);
        let old_acknowledged_ms = self.acknowledged_ms.filter(|_| !stops_being_queue && !ends_default);
        let old_unhandled = Some(self.unhandled).filter(|it| !stops_being_queue || *it != Unhandled::Keep);
        let acknowledged_ms = limit(change.acknowledged_minutes, MINUTE_MS, old_acknowledged_ms);
        let max_messages = limit(change.max_messages, 1, self.max_messages);
        let age_ms = limit(change.age_minutes, MINUTE_MS, old_age_ms);
        let has_limit = max_messages.or(age_ms).is_some();
        // A compacted topic keeps `delete` in its cleanup policy, even after its last limit is removed.
        let allows_limits = has_limit || (self.is_compacted && !self.refuses_limits);
        Self {
            is_keyed: self.is_keyed,
            is_queue,
            is_compacted: change.compact.unwrap_or(self.is_compacted),
            is_tiered: change.tiered.unwrap_or(self.is_tiered),
            unhandled: change.unhandled.or(old_unhandled).unwrap_or(Unhandled::Report),
            refuses_limits: change.compact.map_or(self.refuses_limits, |compacts| compacts && !allows_limits),
            max_messages,
            age_ms,
            acknowledged_ms: acknowledged_ms.or(is_queue.then_some(HOUR_MS)),
        }
    }

    fn check(self) -> Result<(), Rejection> {
        // A queue has no limit on age.
        refuse_if(self.is_queue && self.age_ms.is_some(), "INVALID_ARGUMENT")?;
        refuse_if(!self.is_queue && self.unhandled == Unhandled::Keep, "INVALID_ARGUMENT")?;
        // A compacted topic can't be a queue, or remove acknowledged messages.
        refuse_if(self.is_compacted && self.acknowledged_ms.is_some(), "INVALID_ARGUMENT")?;
        refuse_if(self.refuses_limits && self.age_ms.or(self.max_messages).is_some(), "INVALID_ARGUMENT")?;
        // The tier isn't for keyed or compacted topics.
        refuse_if(self.is_tiered && (self.is_keyed || self.is_compacted), "INVALID_ARGUMENT")?;
        // A keyed topic that is compacted is a key-value store, which is outside the model.
        unspecified_if(self.is_keyed && self.is_compacted)
    }
}

impl Model {
    pub(super) fn create_topic(&mut self, name: TopicName, is_keyed: bool, change: TopicChange) -> Outcome {
        let settings = TopicSettings::initial(is_keyed).changed(change);
        let partitions = change.partitions.unwrap_or(1);
        unspecified_if(partitions == 0)?;
        let is_taken = self.topics.contains_key(&name);
        only_one_of([
            settings.check(),
            refuse_if(is_taken, "TOPIC_EXISTS"),
            self.check_room_for_partitions(partitions),
            self.check_quota(Resource::Topics, self.topics.len() + 1),
        ])?;

        let topic = Topic {
            label: self.store_text(TextKind::Label, None),
            settings,
            partitions: vec![Partition::default(); partitions as usize],
            messages: BTreeMap::new(),
            incoming: Vec::new(),
            guesses: Vec::new(),
            key_partitions: BTreeMap::new(),
            deduplicates_until_ms: None,
            has_had_letter: false,
            has_been_named: false,
            is_copy: false,
        };
        self.topics.insert(name, topic);
        Ok(Answer::Done)
    }

    pub(super) fn update_topic(&mut self, name: TopicName, change: TopicChange) -> Outcome {
        unspecified_if(change == TopicChange::default())?;
        let topic = self.topic(name)?;
        let settings = topic.settings.changed(change);
        let partitions = change.partitions.unwrap_or(topic.partition_count());
        // The manual doesn't say which settings apply to copies that wait for room in a queue.
        unspecified_if(!topic.incoming.is_empty() && (settings.is_compacted || settings.is_tiered))?;
        // A schedule would stall in a topic that refuses its message.
        unspecified_if(settings.is_compacted && self.schedules.values().any(|it| it.topic == name))?;
        unspecified_if(
            self.subscriptions.values().any(|it| it.may_retry_for_ever(|to| to == name && settings.is_compacted)),
        )?;
        // Dead letters with the same key would replace each other.
        let starts_compaction = settings.is_compacted && !topic.settings.is_compacted;
        let mut policies = self.subscriptions.values().filter_map(|subscription| subscription.dead_letters);
        let compacts_letters = starts_compaction && policies.any(|policy| policy.topic == name);
        // If the growth exceeds a limit and the update is invalid too, the broker may give either reason.
        let wanted = partitions.saturating_sub(topic.partition_count());
        let is_invalid = settings.check().is_err() || settings.is_keyed || compacts_letters;
        unspecified_if(wanted > 0 && is_invalid && self.check_room_for_partitions(wanted).is_err())?;
        // A compacted topic gets more partitions only while it is empty. The driver forces any other growth.
        let grows_compacted = wanted > 0 && (settings.is_compacted || topic.settings.is_compacted);
        unspecified_if(grows_compacted && (self.may_receive(name) || (is_invalid && !topic.messages.is_empty())))?;
        // A topic becomes a queue, or the reverse, only while it is empty.
        let converts = settings.is_queue != topic.settings.is_queue;
        unspecified_if(converts && self.may_receive(name))?;
        only_one_of([settings.check(), refuse_if(converts && !topic.messages.is_empty(), "RESOURCE_UNUSABLE")])?;
        refuse_if(compacts_letters, "INVALID_ARGUMENT")?;
        // Partitions can be added but not removed, and a keyed topic keeps their number.
        refuse_if(partitions < topic.partition_count(), "INVALID_ARGUMENT")?;
        let added = partitions - topic.partition_count();
        refuse_if(added > 0 && settings.is_keyed, "INVALID_ARGUMENT")?;
        if added > 0 {
            // Adding partitions changes the partition of a key or a deduplication id, also for waiting messages.
            unspecified_if(topic.deduplicates_until_ms.is_some_and(|until_ms| until_ms > self.now_ms))?;
            unspecified_if(!topic.incoming.is_empty() || self.half_messages.iter().any(|it| it.topic == name))?;
            let has_values = grows_compacted && !topic.messages.is_empty();
            only_one_of([self.check_room_for_partitions(added), refuse_if(has_values, "RESOURCE_UNUSABLE")])?;
            self.start_groups_in(name, partitions - added..partitions);
        }

        self.note_removable(name);
        self.forget_times_of_ends();
        let topic = self.topic_mut(name)?;
        topic.settings = settings;
        if added > 0 {
            topic.partitions.resize(partitions as usize, Partition::default());
            topic.key_partitions.clear();
        }
        Ok(Answer::Done)
    }

    /// Law 10: no operation exceeds a limit or a quota, whichever call adds the partitions.
    fn check_room_for_partitions(&self, added: u32) -> Result<(), Rejection> {
        // Each node has a replica of each partition, because a cluster has one or three nodes.
        let total = added + self.topics.values().map(Topic::partition_count).sum::<u32>();
        // The manual doesn't say whether the audit log's partition counts.
        unspecified_if(self.has_been_closed && self.setup.partitions_per_node == Some(total))?;
        only_one_of([
            refuse_if(self.setup.partitions_per_node.is_some_and(|limit| total > limit), "TOO_MANY_PARTITIONS"),
            self.check_quota(Resource::Partitions, total as usize),
        ])
    }

    /// Only a compacted topic can be asked to compact. `removal.rs` says what a compaction may remove.
    pub(super) fn compact(&mut self, name: TopicName) -> Outcome {
        refuse_if(!self.topic(name)?.settings.is_compacted, "INVALID_ARGUMENT")?;
        Ok(Answer::Done)
    }

    /// Deletes a topic with its messages, subscriptions, routes and schedules.
    pub(super) fn delete_topic(&mut self, name: TopicName) -> Outcome {
        self.topic(name)?;
        // The result depends on how long the topic's routed copies have waited for a full queue.
        let mut incoming = self.topics.values().flat_map(|topic| &topic.incoming);
        unspecified_if(incoming.any(|(sender, _)| *sender == Sender::Route(name)))?;
        // A topic is in use while a route or a dead-letter policy leads there, or a half message names it.
        let is_destination = self.subscriptions.values().any(|it| it.destinations().any(|topic| topic == name));
        refuse_if(is_destination || self.half_messages.iter().any(|it| it.topic == name), "TOPIC_IN_USE")?;

        self.topics.remove(&name);
        self.subscriptions.retain(|_, subscription| subscription.topic != name);
        self.schedules.retain(|_, schedule| schedule.topic != name);
        for group in self.consumer_groups.values_mut() {
            group.offsets.retain(|(topic, _), _| *topic != name);
        }
        Ok(Answer::Done)
    }
}
