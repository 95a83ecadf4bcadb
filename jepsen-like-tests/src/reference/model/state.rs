//! The data of the model. The rules that change it are in the other modules.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::reference::operations::{Caller, Consumer, Filter, Key, Kind, Name, TopicName, Unhandled};

/// A text that occurs only once in a run, such as `17-3f9a02c41b7e`. The number tells a reader its age.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Marker(pub(crate) String);

impl Marker {
    pub(super) const SEPARATOR: char = '-';

    /// Returns the marker that a text consists of. The broker's own error texts aren't promised, and all give `None`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (number, unique) = text.split_once(Self::SEPARATOR)?;
        let is_marker = number.parse::<u32>().is_ok() && unique.len() == 12 && u64::from_str_radix(unique, 16).is_ok();
        is_marker.then(|| Self(text.to_owned()))
    }

    /// The part that may serve as an id, because no search of a disk looks for it.
    pub(crate) fn number(&self) -> String {
        self.0.split(Self::SEPARATOR).next().unwrap_or_default().to_owned()
    }

    /// The part that a search of a disk looks for. Compression may replace the number before it by a reference.
    pub(crate) fn unique_part(&self) -> &str {
        self.0.split_once(Self::SEPARATOR).map_or(&self.0, |(_, unique)| unique)
    }
}

/// The field that holds a marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TextKind {
    MessageData,
    ErrorText,
    ScheduleData,
    Label,
}

/// A marker that was given to the broker.
#[derive(Clone, Debug)]
pub(crate) struct StoredText {
    pub(crate) kind: TextKind,
    pub(crate) marker: Marker,
    /// The data of the message, or the label of the resource, to which the text belongs.
    pub(crate) owner: Marker,
    /// Retention, a queue or a compaction has removed a message to which the text belongs.
    pub(crate) was_cleaned_up: bool,
}

/// The place of a message in its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) partition: u32,
    pub(crate) offset: u64,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.partition, self.offset)
    }
}

/// The fields of a message that a reader receives.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) data: Marker,
    pub(crate) key: Option<Key>,
    pub(crate) kind: Option<Kind>,
    pub(crate) priority: u32,
    pub(crate) deliver_at_ms: Option<u64>,
    pub(crate) expire_at_ms: Option<u64>,
    pub(crate) letter: Option<LetterAttributes>,
    /// The subscription for which a redrive has copied a dead letter, and that subscription's topic.
    pub(crate) redriven_to: Option<(TopicName, Name)>,
}

impl Content {
    pub(crate) fn has_delivery_options(&self) -> bool {
        self.priority > 0 || self.deliver_at_ms.is_some() || self.expire_at_ms.is_some()
    }

    pub(crate) fn is_due(&self, now_ms: u64) -> bool {
        self.deliver_at_ms.is_none_or(|due_ms| due_ms <= now_ms)
    }

    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        self.expire_at_ms.is_some_and(|expiry_ms| expiry_ms <= now_ms)
    }
}

/// The attributes that say where a dead letter came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LetterAttributes {
    pub(crate) topic: TopicName,
    pub(crate) place: Place,
    pub(crate) subscription: Name,
    pub(crate) attempts: u32,
    pub(crate) last_error: Option<Marker>,
}

/// A message in a topic.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) content: Content,
    /// Stands for the publish time, which the model doesn't know. Only a dead letter shares it with another message.
    pub(crate) publish_number: u32,
    /// The earliest time from which the message's age may count.
    pub(crate) appended_ms: u64,
    /// When the driver first saw the message, or when a restore or a mirror last copied it. The message's age counts
    /// from this time at the latest.
    pub(crate) seen_ms: u64,
    /// A subscription has acknowledged, expired or cancelled the message, or has published its dead letter.
    pub(crate) is_handled: bool,
    /// The message is a dead letter that a redrive has used.
    pub(crate) is_redriven: bool,
    /// When the message first became dead in a subscription. None of its dead letters is older.
    pub(crate) first_failed_ms: Option<u64>,
    /// The earliest time at which the message may last have become dead in a subscription.
    pub(crate) failed_ms: Option<u64>,
    /// When a change last ended the permission to remove the message, as long as a removal may still be under way.
    pub(crate) last_removable_ms: Option<u64>,
    /// Since when a queue's present leader has had the job as owed without a break.
    pub(crate) owed_since_ms: Option<u64>,
    /// The last time at which that leader's cleanup must have seen the job as owed.
    pub(crate) last_owed_ms: Option<u64>,
}

/// The sender of a message that isn't in its topic yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    /// A confirmed publish, which may have named the partition.
    Client(Option<u32>),
    /// A route of this topic.
    Route(TopicName),
    Schedule(Name),
    /// A redrive, whose copy goes to this partition.
    Redrive(u32),
}

/// The routed copy that the model assumes at an offset which no read has shown.
#[derive(Clone, Debug)]
pub(crate) struct Guess {
    pub(crate) assumed: (Sender, Content),
    /// The data of the copies that were under way at the time, and so may have had the offset.
    pub(crate) alternatives: BTreeSet<Marker>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicSettings {
    pub(crate) is_keyed: bool,
    pub(crate) is_queue: bool,
    pub(crate) is_compacted: bool,
    /// The topic had no limits when it was last made a compacted one, and so has Kafka's policy `compact` alone.
    pub(crate) refuses_limits: bool,
    pub(crate) is_tiered: bool,
    pub(crate) unhandled: Unhandled,
    pub(crate) max_messages: Option<u64>,
    pub(crate) age_ms: Option<u64>,
    pub(crate) acknowledged_ms: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Partition {
    pub(crate) end_offset: u64,
    /// A restore or a promotion may skip offsets before the next message.
    pub(crate) has_pending_gap: bool,
    /// The offsets of the deleted messages that may still take space.
    pub(crate) deleted: BTreeSet<u64>,
    /// The latest possible time of the append of a message that has since been deleted.
    pub(crate) newest_deleted_ms: u64,
    /// When the topic last stored a half message, which may be in this partition's log.
    pub(crate) newest_half_message_ms: u64,
    /// When the driver noticed each recent removal of a message.
    pub(crate) removals_ms: Vec<u64>,
}

#[derive(Clone, Debug)]
pub(crate) struct Topic {
    pub(crate) label: Marker,
    pub(crate) settings: TopicSettings,
    pub(crate) partitions: Vec<Partition>,
    pub(crate) messages: BTreeMap<Place, Message>,
    /// The accepted messages that the driver hasn't seen in the log yet, the oldest first.
    pub(crate) incoming: Vec<(Sender, Content)>,
    /// The routed copies that are assumed to have been removed before any read showed them.
    pub(crate) guesses: Vec<Guess>,
    /// The partition of each key, since the number of partitions last changed.
    pub(crate) key_partitions: BTreeMap<Key, u32>,
    /// The end of the window in which the deduplication id counts as a repeat.
    pub(crate) deduplicates_until_ms: Option<u64>,
    /// A subscription has published a dead letter here, so the topic holds its messages for redrives from now on.
    pub(crate) has_had_letter: bool,
    /// A dead-letter policy has named the topic, perhaps for long enough to have the same effect.
    pub(crate) has_been_named: bool,
    /// A restore or a mirror has created the topic.
    pub(crate) is_copy: bool,
}

impl Topic {
    pub(crate) fn partition_count(&self) -> u32 {
        u32::try_from(self.partitions.len()).unwrap_or(u32::MAX)
    }

    /// The place of the message at this position, modulo the number of messages.
    pub(crate) fn place_at(&self, position: usize) -> Option<Place> {
        self.messages.keys().nth(position.checked_rem(self.messages.len())?).copied()
    }

    pub(crate) fn messages_in(&self, partition: u32) -> impl Iterator<Item = (&Place, &Message)> {
        self.messages.iter().filter(move |(place, _)| place.partition == partition)
    }
}

/// The reason why a subscription has passed a message without handling it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Skip {
    /// The message lies before the subscription's start or a seek's position, or a queue didn't give it the job.
    Start,
    Filter,
}

/// The state of a message in one subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum State {
    /// The message is scheduled, waiting or retrying. Its times and attempts tell which.
    Open,
    /// A consumer has the message.
    Held,
    Done,
    Dead,
    Cancelled,
    Expired,
    Skipped(Skip),
}

/// The state and the attempts of one message in one subscription.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) state: State,
    pub(crate) failed_attempts: u32,
    pub(crate) last_error: Option<Marker>,
    /// The end of the pause after a failed attempt.
    pub(crate) retry_at_ms: u64,
    /// A redrive has reopened the message, so it has lost its place among those of its key.
    pub(crate) is_redriven: bool,
    /// A restart has abandoned the message's push request. The lease lasts, but no response can reach the broker.
    pub(crate) is_post_abandoned: bool,
    /// The broker may show the end of the message as `unknown`.
    pub(crate) is_end_uncertain: bool,
}

impl Entry {
    pub(crate) fn new(state: State) -> Self {
        Self {
            state,
            failed_attempts: 0,
            last_error: None,
            retry_at_ms: 0,
            is_redriven: false,
            is_post_abandoned: false,
            is_end_uncertain: false,
        }
    }

    pub(crate) fn is_settled(&self) -> bool {
        !matches!(self.state, State::Open | State::Held)
    }

    /// Whether the message is unsettled after a failed attempt or a redrive. A consumer may hold it again.
    pub(crate) fn has_retry(&self) -> bool {
        !self.is_settled() && (self.failed_attempts > 0 || self.is_redriven)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeadLetterPolicy {
    pub(crate) topic: TopicName,
    pub(crate) attempts: u32,
    /// The caller with whose permissions the letters are published.
    pub(crate) owner: Option<Caller>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) to: TopicName,
    pub(crate) transforms: bool,
    /// The caller with whose permissions the copies are published.
    pub(crate) owner: Option<Caller>,
}

/// The counters of a subscription, over all its partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) acknowledged: u64,
    /// The failed attempts that didn't make a dead letter.
    pub(crate) redelivered: u64,
    pub(crate) dead_lettered: u64,
    /// The skips of messages that the filter didn't match. The broker shows no such total.
    pub(crate) unmatched: u64,
    pub(crate) cancelled: u64,
    pub(crate) expired: u64,
    pub(crate) lost: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Subscription {
    pub(crate) name: Name,
    pub(crate) label: Marker,
    pub(crate) topic: TopicName,
    /// The caller with whose permissions the topic is read.
    pub(crate) owner: Option<Caller>,
    /// Ignored in a route.
    pub(crate) consumer: Consumer,
    pub(crate) route: Option<Route>,
    pub(crate) filter: Filter,
    /// The filter has been changed, so the broker can't tell an acknowledged message from one that was skipped before.
    pub(crate) has_changed_filter: bool,
    /// A seek to a snapshot has made ends unknown. A copy forgets further ends then.
    pub(crate) has_lost_ends: bool,
    pub(crate) dead_letters: Option<DeadLetterPolicy>,
    pub(crate) has_backoff: bool,
    pub(crate) is_ordered: bool,
    pub(crate) is_paused: bool,
    /// A consumer has asked for messages. The leader may read ahead from then on.
    pub(crate) has_had_consumer: bool,
    /// When the first pull or cancel came. No message has failed before that time.
    pub(crate) first_used_ms: Option<u64>,
    /// The offset at which the subscription has started in each partition. A missing one is 0.
    pub(crate) first_offsets: Vec<u64>,
    /// One entry for each message of the topic.
    pub(crate) entries: BTreeMap<Place, Entry>,
    /// The dead letters that aren't in their topic yet, the oldest first.
    pub(crate) unsent_letters: Vec<LetterAttributes>,
    /// The lost dead letters that the broker may still count as unsent, because another one waits in their partition.
    pub(crate) lost_letters: Vec<Place>,
    /// The ends of the messages that were settled at the last snapshot, and the topic's number of partitions at that
    /// time.
    pub(crate) snapshot: Option<(BTreeMap<Place, State>, u32)>,
    pub(crate) totals: Totals,
    /// The removed messages that the subscription didn't want, or wanted only on one side of a step that raced with
    /// their removal. The manual lets the broker count them as lost too.
    pub(crate) removed_unwanted: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    pub(crate) topic: TopicName,
    pub(crate) content: Content,
    pub(crate) owner: Option<Caller>,
    pub(crate) is_paused: bool,
    /// The start of its interval. Without one, the interval counts from 1970.
    pub(crate) start_ms: Option<u64>,
    /// The earliest occurrence that is neither published nor dropped.
    pub(crate) next_ms: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct HalfMessage {
    pub(crate) topic: TopicName,
    pub(crate) content: Content,
}

/// A Kafka consumer group without members.
#[derive(Clone, Debug)]
pub(crate) struct ConsumerGroup {
    /// The committed offsets, by topic and partition.
    pub(crate) offsets: BTreeMap<(TopicName, u32), u64>,
    pub(crate) created_ms: u64,
}
