//! The rules for new messages: what a topic accepts, and where an accepted message may appear.

use super::{
    Answer, Content, Entry, HalfMessage, LetterAttributes, MINUTE_MS, Message, Model, Outcome, Place, Rejection,
    Sender, State, Subscription, TextKind, Topic, TopicSettings, only_one_of, refuse_if, unspecified_if,
};
use crate::reference::mismatch::Mismatch;
use crate::reference::operations::{Key, Kind, MessageOptions, Name, Protocol, TopicName};

const DEDUPLICATION_WINDOW_MS: u64 = 10 * MINUTE_MS;

impl MessageOptions {
    /// The options of a half message, a schedule's message and a deduplicated message. Every topic accepts them.
    pub(crate) const PLAIN: Self =
        Self { key: Some(Key::K1), kind: Some(Kind::A), priority: None, delay_minutes: None, expiry_minutes: None };
}

impl TopicSettings {
    /// A compacted topic refuses a message without a key, and one with a priority, a delay or an expiry.
    pub(super) fn cannot_compact(self, content: &Content) -> bool {
        self.is_compacted && (content.key.is_none() || content.has_delivery_options())
    }

    /// A routed message or a dead letter has no delay, and loses its priority in a tiered topic.
    pub(super) fn copy_of(self, content: &Content) -> Content {
        Content { deliver_at_ms: None, priority: if self.is_tiered { 0 } else { content.priority }, ..content.clone() }
    }
}

impl Topic {
    /// The partition that a publish names. A key chooses the partition itself, and Pub/Sub can name none.
    pub(crate) fn named_partition(
        &self,
        partition: Option<u32>,
        via: Option<Protocol>,
        key: Option<Key>,
    ) -> Option<u32> {
        let can_name = key.is_none() && via != Some(Protocol::PubSub);
        can_name.then(|| partition.unwrap_or(0) % self.partition_count())
    }
}

impl Model {
    /// The content of a message that a step is about to publish. `ahead` is its position in the step.
    pub(crate) fn next_content(&self, options: MessageOptions, ahead: u32) -> Content {
        let deliver_at_ms = options.delay_minutes.map(|minutes| self.now_ms + minutes * MINUTE_MS);
        let due_ms = deliver_at_ms.unwrap_or(self.now_ms);
        Content {
            data: self.next_marker(ahead),
            key: options.key,
            kind: options.kind,
            priority: options.priority.unwrap_or(0),
            deliver_at_ms,
            expire_at_ms: options.expiry_minutes.map(|minutes| due_ms + minutes * MINUTE_MS),
            letter: None,
            redriven_to: None,
        }
    }

    /// Uses up the marker of the next message.
    pub(super) fn store_content(&mut self, options: MessageOptions, kind: TextKind) -> Content {
        let content = self.next_content(options, 0);
        self.store_text(kind, None);
        content
    }

    pub(super) fn publish(
        &mut self,
        name: TopicName,
        count: u32,
        partition: Option<u32>,
        via: Option<Protocol>,
        options: MessageOptions,
    ) -> Outcome {
        let content = self.next_content(options, 0);
        let is_foreign = matches!(via, Some(Protocol::PubSub | Protocol::Kafka));
        unspecified_if(
            count == 0 || (is_foreign && (content.has_delivery_options() || !self.topics.contains_key(&name))),
        )?;
        // The manual doesn't say when a message expires that waits behind its key.
        unspecified_if(content.key.is_some() && content.expire_at_ms.is_some())?;
        let topic = self.topic(name)?;
        let partition = topic.named_partition(partition, via, options.key);
        // A Kafka producer places its keys by another hash.
        unspecified_if(via == Some(Protocol::Kafka) && partition.is_none() && topic.partitions.len() > 1)?;
        let accepted = self.check_accepts(name, &content, partition);
        // The model doesn't know the error codes of the other protocols.
        unspecified_if(is_foreign && accepted.is_err())?;
        accepted?;

        for _ in 0..count {
            let content = self.store_content(options, TextKind::MessageData);
            self.topic_mut(name)?.incoming.push((Sender::Client(partition), content));
        }
        Ok(Answer::Done)
    }

    /// The table "What a topic refuses", and the limit of a queue.
    pub(super) fn check_accepts(
        &self,
        name: TopicName,
        content: &Content,
        partition: Option<u32>,
    ) -> Result<(), Rejection> {
        let topic = self.topic(name)?;
        let settings = topic.settings;
        let delay_ms = content.deliver_at_ms.map_or(0, |due_ms| due_ms - self.now_ms);
        unspecified_if(delay_ms > 0 && settings.age_ms == Some(delay_ms))?;
        only_one_of([
            refuse_if(settings.age_ms.is_some_and(|age_ms| delay_ms > age_ms), "INVALID_ARGUMENT"),
            refuse_if(settings.is_tiered && (content.priority > 0 || delay_ms > 0), "INVALID_ARGUMENT"),
            refuse_if(settings.is_compacted && content.key.is_none(), "INVALID_ORDERING_KEY"),
            refuse_if(settings.is_compacted && content.has_delivery_options(), "INVALID_ARGUMENT"),
        ])?;

        // A full partition refuses the whole request, and any other partition accepts the whole request.
        let known = partition.or_else(|| topic.key_partitions.get(&content.key?).copied());
        let possible = known.map_or(0..topic.partition_count(), |partition| partition..partition + 1);
        let full_count = possible.clone().filter(|partition| self.is_full(name, *partition)).count();
        refuse_if(full_count == possible.len(), "QUEUE_FULL")?;
        unspecified_if(full_count > 0)
    }

    /// Within the deduplication window, a message with the same id and key isn't stored again.
    pub(super) fn publish_once(&mut self, name: TopicName) -> Outcome {
        let now_ms = self.now_ms;
        let is_repeat = self.topic(name)?.deduplicates_until_ms.is_some_and(|until_ms| now_ms < until_ms);
        let accepted = self.check_accepts(name, &self.next_content(MessageOptions::PLAIN, 0), None);
        unspecified_if(is_repeat && accepted.is_err())?;
        accepted?;

        if !is_repeat {
            let content = self.store_content(MessageOptions::PLAIN, TextKind::MessageData);
            let topic = self.topic_mut(name)?;
            topic.incoming.push((Sender::Client(None), content));
            topic.deduplicates_until_ms = Some(now_ms + DEDUPLICATION_WINDOW_MS);
        }
        Ok(Answer::Duplicate(is_repeat))
    }

    /// A half message is invisible until it is decided, however long that takes.
    pub(super) fn hold(&mut self, topic: TopicName) -> Outcome {
        self.topic(topic)?;
        unspecified_if(self.has_full_partition(topic))?;

        let content = self.store_content(MessageOptions::PLAIN, TextKind::MessageData);
        self.half_messages.push(HalfMessage { topic, content });
        let now_ms = self.now_ms;
        self.topic_mut(topic)?.partitions.iter_mut().for_each(|partition| partition.newest_half_message_ms = now_ms);
        Ok(Answer::Done)
    }

    pub(super) fn decide(&mut self, publishes: bool) -> Outcome {
        let topic = self.half_messages.first().ok_or(Rejection::Unspecified)?.topic;
        unspecified_if(publishes && self.has_full_partition(topic))?;

        let half = self.half_messages.remove(0);
        if publishes {
            self.topic_mut(topic)?.incoming.push((Sender::Client(None), half.content));
        }
        Ok(Answer::Done)
    }

    /// The dead letters that may be published to a topic now: each subscription's name, and the letter's content.
    fn letters_for(&self, name: TopicName) -> Vec<(Name, Content)> {
        let Some(destination) = self.topics.get(&name) else { return Vec::new() };
        let content_of = |letter: &LetterAttributes| {
            let original = &self.topics.get(&letter.topic)?.messages.get(&letter.place)?.content;
            let copy = destination.settings.copy_of(original);
            Some((
                letter.subscription,
                Content { expire_at_ms: None, letter: Some(letter.clone()), redriven_to: None, ..copy },
            ))
        };
        let sends_here = |it: &&Subscription| it.dead_letters.is_some_and(|policy| policy.topic == name);
        let senders = self.subscriptions.values().filter(sends_here).filter(|it| self.may_send_letters(it));
        senders.flat_map(|it| &it.unsent_letters).filter_map(content_of).collect()
    }

    /// Whether a message may appear in a topic without a further step.
    pub(crate) fn may_receive(&self, name: TopicName) -> bool {
        self.topics.get(&name).is_some_and(|topic| !topic.incoming.is_empty()) || !self.letters_for(name).is_empty()
    }

    /// The messages that may appear in a topic without a further step.
    pub(crate) fn possible_arrivals(&self, name: TopicName) -> Vec<Content> {
        let incoming = self.topics.get(&name).into_iter().flat_map(|topic| &topic.incoming);
        let letters = self.letters_for(name).into_iter().map(|(_, content)| content);
        incoming.map(|(_, content)| content.clone()).chain(letters).collect()
    }

    /// Returns a message that must still appear in a topic, and its kind. Copies may wait for a full queue.
    pub(crate) fn awaited_in(&self, name: TopicName) -> Option<(&'static str, Content)> {
        let has_room = !self.has_full_partition(name);
        let incoming = self.topics.get(&name)?.incoming.iter().map(|(sender, content)| match sender {
            Sender::Client(_) => Some(("published message", content.clone())),
            Sender::Redrive(_) => Some(("redriven copy", content.clone())),
            Sender::Route(_) => has_room.then(|| ("routed copy", content.clone())),
            Sender::Schedule(_) => has_room.then(|| ("occurrence", content.clone())),
        });
        let letters =
            self.letters_for(name).into_iter().map(|(_, content)| has_room.then_some(("dead letter", content)));
        incoming.chain(letters).flatten().next()
    }

    /// The topic from which a message in this topic probably comes: by a route, as a dead letter, or directly.
    pub(crate) fn source_of(&self, name: TopicName, content: &Content) -> TopicName {
        let has_original =
            |topic: &TopicName| self.topics[topic].messages.values().any(|it| it.content.data == content.data);
        let senders = self.subscriptions.values().filter(|it| it.destinations().any(|to| to == name));
        senders.map(|sender| sender.topic).find(has_original).unwrap_or(name)
    }

    /// Validates a message that has appeared in a topic's log, and gives it to the topic's subscriptions.
    pub(crate) fn adopt_appended(&mut self, name: TopicName, place: Place, content: &Content) -> Result<(), Mismatch> {
        self.adopt_failed_filter(content);
        let source = self.source_of(name, content);
        let mismatch = |kind: &str| Mismatch::new(kind, source, format!("{place} of {name} is {content:?}"));
        let letter = self.letters_for(name).into_iter().find(|(_, letter)| letter == content);
        // A dead letter's age counts from the failure, however long the letter has waited since.
        let attributes = letter.as_ref().and(content.letter.as_ref());
        let original = attributes.and_then(|it| self.topics.get(&it.topic)?.messages.get(&it.place));
        let appended_ms = original.and_then(|original| original.first_failed_ms).unwrap_or(self.now_ms);
        let topic = self.topics.get_mut(&name).ok_or_else(|| mismatch("a message in a deleted topic"))?;
        let position = topic.incoming.iter().position(|(_, incoming)| incoming == content);
        let sender = position.map(|position| topic.incoming[position].0);
        if sender.is_none() && letter.is_none() {
            let detail = format!("{place} of {name} is {content:?}, and awaited are {:?}", topic.incoming);
            return Err(Mismatch::new("a message that nobody has sent", source, detail));
        }
        topic.check_place(place, content, sender).map_err(mismatch)?;

        if let Some(position) = position {
            topic.incoming.remove(position);
        }
        if let Some((key, Sender::Client(_))) = content.key.zip(sender) {
            topic.key_partitions.insert(key, place.partition);
        }
        let partition = &mut topic.partitions[place.partition as usize];
        partition.end_offset = place.offset + 1;
        partition.has_pending_gap = false;

        // A routed copy of a dead letter has the same attributes, but no subscription has sent it as a letter.
        let sent_letter = content.letter.as_ref().filter(|_| sender.is_none());
        let message = self.new_message(content, sent_letter, appended_ms);
        if let Some(topic) = self.topics.get_mut(&name) {
            topic.messages.insert(place, message);
            topic.has_had_letter |= sent_letter.is_some();
        }
        for subscription in self.subscriptions.values_mut().filter(|it| it.topic == name) {
            subscription.entries.insert(place, Entry::new(State::Open));
        }
        if let Some(letter) = sent_letter {
            self.note_letter_sent(letter);
        }
        self.do_background_work();
        Ok(())
    }

    /// Returns a message that has just appeared in a topic. A dead letter keeps the publish time of its original, and
    /// every other message, including a routed copy, gets a new one.
    fn new_message(&mut self, content: &Content, sent_letter: Option<&LetterAttributes>, appended_ms: u64) -> Message {
        self.message_count += 1;
        let original = sent_letter.and_then(|letter| self.topics.get(&letter.topic)?.messages.get(&letter.place));
        Message {
            content: content.clone(),
            publish_number: original.map_or(self.message_count, |original| original.publish_number),
            appended_ms,
            seen_ms: self.now_ms,
            is_handled: false,
            is_redriven: false,
            first_failed_ms: None,
            failed_ms: None,
            last_removable_ms: None,
            owed_since_ms: None,
            last_owed_ms: None,
        }
    }

    /// A dead message counts as handled once its letter is published, unless it is being retried after a seek.
    fn note_letter_sent(&mut self, letter: &LetterAttributes) {
        let Ok((subscription, topic)) = self.subscription_with_topic(letter.subscription) else { return };
        if let Some(position) = subscription.unsent_letters.iter().position(|unsent| unsent == letter) {
            subscription.unsent_letters.remove(position);
        }
        if !subscription.entries.get(&letter.place).is_some_and(Entry::has_retry) {
            topic.mark_handled(letter.place);
        }
    }

    /// Lets every awaited message appear, as a broker might. The generator uses this in place of a broker.
    pub(crate) fn append_awaited(&mut self) {
        let awaited = |model: &Self| TopicName::ALL.iter().find_map(|name| Some((*name, model.awaited_in(*name)?.1)));
        while let Some((name, content)) = awaited(self) {
            let topic = &self.topics[&name];
            let named = topic.incoming.iter().find_map(|(sender, incoming)| match sender {
                Sender::Client(partition) if *incoming == content => *partition,
                Sender::Redrive(partition) if *incoming == content => Some(*partition),
                _ => None,
            });
            let partition = named.unwrap_or(content.key.map_or(0, |key| key as u32) % topic.partition_count());
            let place = Place { partition, offset: topic.partitions[partition as usize].end_offset };
            if self.adopt_appended(name, place, &content).is_err() {
                return;
            }
        }
    }
}

impl Topic {
    /// Returns the broken rule, if a new message can't be at this place.
    fn check_place(&self, place: Place, content: &Content, sender: Option<Sender>) -> Result<(), &'static str> {
        let partition = self.partitions.get(place.partition as usize).ok_or("a message in an unknown partition")?;
        // Offsets are consecutive, except for the gap of a copy.
        if place.offset != partition.end_offset && !(partition.has_pending_gap && place.offset > partition.end_offset) {
            return Err("a message at a wrong offset");
        }
        if matches!(sender, Some(Sender::Redrive(source)) if source != place.partition) {
            return Err("a redriven copy in a wrong partition");
        }
        let Some(Sender::Client(named)) = sender else { return Ok(()) };

        // A message goes to the partition that it names, or to the one of its key.
        let required = named.or_else(|| self.key_partitions.get(&content.key?).copied());
        if required.is_some_and(|required| required != place.partition) {
            return Err("a message in a wrong partition");
        }
        // The messages of one request keep their order, unless the broker spreads them over partitions.
        let first = self.incoming.iter().find(|(sender, _)| matches!(sender, Sender::Client(_)));
        let keeps_order = named.is_some() || content.key.is_some();
        if keeps_order && first.is_some_and(|(_, first)| first != content) {
            return Err("a message out of order");
        }
        Ok(())
    }
}
