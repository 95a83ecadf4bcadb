//! The settings by which messages are removed before they reach a retention limit: queues, compaction and erasure.
//!
//! A *queue* is a topic that removes messages once no subscription needs them; its messages are called *jobs*. An
//! *erasure* is a cluster-wide request to remove deleted messages from storage, where they are otherwise only hidden.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::ids::{GroupId, TopicId};
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::meta::deduplication::TopicCommand;
use crate::meta::formats::parts::Parts;
use crate::meta::kafka_settings::{CLEANUP_POLICY, KafkaSettings, refused};
use crate::meta::maps::SharedMap;
use crate::meta::topic_options::TopicOptions;
use crate::meta::unhandled::Unhandled;
use crate::meta::{ClusterMap, MetaMachine, MetaRejected, MetaReply, Retention};
use crate::partition::rewrite::Requests;
use crate::period::Period;

/// The name of Kafka's topic setting for the size that makes a compaction due: a partition is compacted once this many
/// bytes were appended since its last compaction, and they also reach [`CompactionRules::dirty_ratio`].
pub const SEGMENT_BYTES: &str = "segment.bytes";
/// The name of Kafka's topic setting for the age that makes a compaction due: a partition is compacted once its oldest
/// uncompacted record is this old, and the uncompacted bytes also reach [`CompactionRules::dirty_ratio`].
pub const SEGMENT_MS: &str = "segment.ms";
/// Kafka's name for [`CompactionRules::min_lag_ms`].
pub const MIN_LAG_MS: &str = "min.compaction.lag.ms";
/// Kafka's name for [`CompactionRules::max_lag_ms`].
pub const MAX_LAG_MS: &str = "max.compaction.lag.ms";
/// Kafka's name for [`CompactionRules::tombstone_ms`].
pub const TOMBSTONE_MS: &str = "delete.retention.ms";
pub(in crate::meta) const DIRTY_RATIO: &str = "min.cleanable.dirty.ratio";

const DAY_MS: u64 = 86_400_000;

/// For how long a queue keeps acknowledged messages, unless it sets another time. An hour leaves time for those who
/// still need such a message: a redrive, a seek, a mirror, or a ledger, which records the hashes of a topic's messages
/// outside the cluster.
pub const QUEUE_ACKNOWLEDGED_MS: u64 = 3_600_000;
/// The shortest and the longest interval of regular erasures.
const ERASURE_INTERVAL_MS: std::ops::RangeInclusive<u64> = 60_000..=3_650 * DAY_MS;

/// The number of the last erasures whose request ids are remembered, so that their retries are recognised.
const ERASURE_REQUESTS_MAX: usize = 16;

const EXPORT_VERSION: u8 = 1;

/// How a topic removes messages besides its retention limits. Backups contain it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cleanup {
    /// A message of this age is removed as soon as no subscription needs it or any earlier message.
    pub acknowledged_ms: Option<u64>,
    /// Whether the limits on size refuse publishers instead of removing messages.
    pub is_queue: bool,
    /// Whether compaction has been started. Earlier releases promised that `cleanup.policy=compact` removes nothing.
    pub compacts: bool,
    /// The policy for jobs that no subscription takes. The policy is stored in a part of its own, because the encoding
    /// of this struct is released and can't get a field.
    #[serde(skip)]
    pub unhandled: Unhandled,
}

/// The [`Cleanup`] of each topic for which it differs from the default.
pub type CleanupByTopic = SharedMap<TopicId, Cleanup>;

/// New values for the fields of [`Cleanup`]. `None` leaves one as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "`Cleanup` describes the fields")]
pub struct CleanupChange {
    pub acknowledged_ms: Option<Option<u64>>,
    pub is_queue: Option<bool>,
    pub compacts: Option<bool>,
    /// Asks each partition to compact now.
    pub compacts_now: bool,
    /// The new [`Cleanup::unhandled`]. Commands carry it beside the other fields, because this encoding is released.
    #[serde(skip)]
    pub unhandled: Option<Unhandled>,
}

/// A command about queues, compaction or erasure. A variant of a later feature level needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CleanupCommand {
    /// Create or update a topic, and change its [`Cleanup`], atomically.
    Topic(TopicCommand, TopicOptions, CleanupChange),
    /// Start an erasure.
    Erase {
        /// The proposer's wall-clock time.
        time_ms: u64,
        /// Changes the interval of regular erasures; 0: there are none.
        every_ms: Option<u64>,
        /// If set, the command does nothing unless the last erasure has this number.
        after: Option<u64>,
    },
    /// Like [`CleanupCommand::Topic`], with [`CleanupChange::unhandled`].
    TopicWithUnhandled(TopicCommand, TopicOptions, CleanupChange, Unhandled),
    /// Like [`CleanupCommand::Erase`], but does nothing if one of the last erasures had the same request id.
    EraseOnce {
        /// As in [`CleanupCommand::Erase`].
        time_ms: u64,
        /// As in [`CleanupCommand::Erase`].
        every_ms: Option<u64>,
        /// A hash of the client's request id.
        request: u64,
    },
}

/// The cluster's last erasure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erasure {
    /// The number of erasures so far.
    pub number: u64,
    /// When the erasure was requested.
    pub time_ms: u64,
    /// The interval of regular erasures.
    pub every_ms: Option<u64>,
    /// The Raft groups from this id on were created after the erasure was requested, so they have nothing to erase.
    pub(in crate::meta) first_newer_group: u64,
}

/// Kafka's settings of compaction, with their defaults.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CompactionRules {
    /// `segment.bytes`.
    pub segment_bytes: u64,
    /// `segment.ms`.
    pub segment_ms: u64,
    /// The fraction of a log that must be uncompacted before a compaction is worth its cost.
    pub dirty_ratio: f64,
    /// Compaction removes no record that is younger than this.
    pub min_lag_ms: u64,
    /// A record of this age is compacted even below `dirty_ratio`, and even if a subscription still needs it.
    pub max_lag_ms: Option<u64>,
    /// For how long a tombstone stays after the compaction that removed the older values of its key.
    pub tombstone_ms: u64,
}

impl KafkaSettings {
    /// The rules of compaction, whether or not the topic is compacted.
    pub fn compaction_rules(&self) -> CompactionRules {
        let number = |name: &str| self.0.get(name).and_then(|text| text.parse::<u64>().ok());
        CompactionRules {
            segment_bytes: number(SEGMENT_BYTES).unwrap_or(1 << 30),
            segment_ms: number(SEGMENT_MS).unwrap_or(7 * DAY_MS),
            dirty_ratio: self.0.get(DIRTY_RATIO).and_then(|text| text.parse().ok()).unwrap_or(0.5),
            min_lag_ms: number(MIN_LAG_MS).unwrap_or(0),
            max_lag_ms: number(MAX_LAG_MS).filter(|ms| *ms < i64::MAX.unsigned_abs()),
            tombstone_ms: number(TOMBSTONE_MS).unwrap_or(DAY_MS),
        }
    }
}

impl Cleanup {
    /// The settings after a change. `kafka` are the topic's new Kafka settings.
    #[must_use]
    pub fn changed(self, change: CleanupChange, kafka: &KafkaSettings) -> Self {
        let is_queue = change.is_queue.unwrap_or(self.is_queue);
        // A topic that stops being a queue keeps its messages again, unless the change says otherwise.
        let kept = self.acknowledged_ms.filter(|_| is_queue || !self.is_queue);
        let acknowledged_ms = change.acknowledged_ms.unwrap_or(kept).or(is_queue.then_some(QUEUE_ACKNOWLEDGED_MS));
        let compacts = change.compacts.unwrap_or(self.compacts) && kafka.is_compacted();
        let unhandled = change.unhandled.or(Some(self.unhandled).filter(|it| is_queue || *it != Unhandled::Keep));
        Self { acknowledged_ms, is_queue, compacts, unhandled: unhandled.unwrap_or_default() }
    }

    /// The change that turns the `present` settings into `self`. It needs feature level 5 only if it changes
    /// [`Cleanup::unhandled`].
    pub fn as_change_of(self, present: Self) -> CleanupChange {
        let Self { acknowledged_ms, is_queue, compacts, unhandled } = self;
        CleanupChange {
            acknowledged_ms: Some(acknowledged_ms),
            is_queue: Some(is_queue),
            compacts: Some(compacts),
            compacts_now: false,
            unhandled: Some(unhandled).filter(|it| *it != present.unhandled),
        }
    }

    /// Refuses settings that contradict each other.
    pub(in crate::meta) fn check(
        self,
        change: CleanupChange,
        kafka: &KafkaSettings,
        retention: Retention,
    ) -> Result<(), MetaRejected> {
        if let Some(age_ms) = retention.age_ms.filter(|_| self.is_queue) {
            let why = format!(
                "is {}, but a queue keeps a message until it is acknowledged; remove the limit",
                Period(age_ms)
            );
            return Err(refused("retention.age", why));
        }
        if self.unhandled == Unhandled::Keep && !self.is_queue {
            return Err(refused("unhandled", "is keep, but only a queue can keep messages; add `--queue`".to_owned()));
        }
        if self.acknowledged_ms.is_some() && kafka.is_compacted() {
            let why = "a compacted topic keeps the last message of each key, so it can't remove acknowledged ones";
            return Err(refused(if self.is_queue { "queue" } else { "acknowledged_retention" }, why.to_owned()));
        }
        if change.compacts_now && !kafka.is_compacted() {
            let why = "lacks `compact`; add it with `quorate topic update --compact`";
            return Err(refused(CLEANUP_POLICY, why.to_owned()));
        }
        let CompactionRules { min_lag_ms, max_lag_ms, .. } = kafka.compaction_rules();
        match max_lag_ms.filter(|max| self.compacts && *max < min_lag_ms) {
            Some(max) => Err(refused(MAX_LAG_MS, format!("is {max}, which is below {MIN_LAG_MS}, {min_lag_ms}"))),
            None => Ok(()),
        }
    }
}

impl CleanupChange {
    pub(in crate::meta) fn described(self) -> String {
        let Self { acknowledged_ms, is_queue, compacts, compacts_now, unhandled } = self;
        let period = |ms: Option<u64>| ms.map_or_else(|| "off".to_owned(), |ms| Period(ms).to_string());
        let parts = [
            acknowledged_ms.map(|ms| format!("acknowledged_retention {}", period(ms))),
            is_queue.map(|is| format!("queue {is}")),
            compacts.map(|does| format!("compaction {does}")),
            compacts_now.then(|| "compact now".to_owned()),
            unhandled.map(|it| format!("unhandled {it}")),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join(", ")
    }
}

impl CleanupCommand {
    /// Action, name and detail for the audit log.
    pub(in crate::meta) fn described(&self) -> (&'static str, String, String) {
        match self {
            Self::Topic(topic, options, change) => {
                topic.clone().described(TopicOptions { cleanup: Some(*change), ..options.clone() })
            }
            Self::TopicWithUnhandled(topic, options, change, unhandled) => {
                let change = CleanupChange { unhandled: Some(*unhandled), ..*change };
                Self::Topic(topic.clone(), options.clone(), change).described()
            }
            Self::Erase { every_ms, .. } | Self::EraseOnce { every_ms, .. } => {
                let every = every_ms
                    .map(|ms| if ms == 0 { "not regularly".to_owned() } else { format!("every {}", Period(ms)) });
                ("cluster.erase", String::new(), every.unwrap_or_default())
            }
        }
    }
}

/// Encodes the settings for a backup or a mirror. Empty if there are none.
pub fn export(settings: &CleanupByTopic) -> Bytes {
    if settings.is_empty() { Bytes::new() } else { codec::encode(EXPORT_VERSION, settings) }
}

/// Decodes [`export`].
pub fn import(bytes: &[u8]) -> Result<CleanupByTopic, CodecError> {
    if bytes.is_empty() {
        return Ok(SharedMap::new());
    }
    codec::decode("cleanup settings", EXPORT_VERSION, CHECKPOINT_BYTES_MAX, bytes)
}

impl Parts {
    pub(in crate::meta) fn cleanup(&self, topic: TopicId) -> Cleanup {
        let unhandled = self.unhandled.get(&topic).copied().unwrap_or_default();
        Cleanup { unhandled, ..self.cleanup.get(&topic).copied().unwrap_or_default() }
    }

    /// Stores a topic's settings. The default isn't stored, so that the older formats can be written.
    pub(in crate::meta) fn set_cleanup(&mut self, topic: TopicId, mut cleanup: Cleanup) {
        match std::mem::take(&mut cleanup.unhandled) {
            Unhandled::Report => self.unhandled.remove(&topic),
            other => self.unhandled.insert(topic, other),
        };
        if cleanup == Cleanup::default() {
            self.cleanup.remove(&topic);
        } else {
            self.cleanup.insert(topic, cleanup);
        }
    }
}

impl ClusterMap {
    /// How a topic removes messages besides its retention limits.
    pub fn cleanup(&self, topic: TopicId) -> Cleanup {
        self.parts.cleanup(topic)
    }

    /// Whether a topic is a key-value store: keyed and compacted.
    pub fn is_store(&self, topic: TopicId) -> bool {
        topic.is_keyed() && self.kafka_settings(topic).is_compacted()
    }

    /// The last erasure.
    pub fn erasure(&self) -> Erasure {
        self.parts.erasure
    }

    /// The last erasure and the last request to compact that apply to a partition. Its leader rewrites the log for
    /// them.
    pub fn rewrite_requests(&self, topic: TopicId, group: GroupId) -> Requests {
        let erasure = self.erasure();
        Requests {
            erasure: if group.get() < erasure.first_newer_group { erasure.number } else { 0 },
            compaction: self.parts.compaction_requests.get(&topic).copied().unwrap_or(0),
            ..Requests::default()
        }
    }
}

impl MetaMachine {
    pub(in crate::meta) fn apply_cleanup(&mut self, command: CleanupCommand) -> Result<MetaReply, MetaRejected> {
        let (time_ms, every_ms, after, request) = match command {
            CleanupCommand::Topic(topic, options, change) => {
                return self.apply_with_options(topic, TopicOptions { cleanup: Some(change), ..options });
            }
            CleanupCommand::TopicWithUnhandled(topic, options, change, unhandled) => {
                let cleanup = Some(CleanupChange { unhandled: Some(unhandled), ..change });
                return self.apply_with_options(topic, TopicOptions { cleanup, ..options });
            }
            CleanupCommand::Erase { time_ms, every_ms, after } => (time_ms, every_ms, after, None),
            CleanupCommand::EraseOnce { time_ms, every_ms, request } => (time_ms, every_ms, None, Some(request)),
        };

        if let Some(ms) = every_ms.filter(|ms| *ms > 0 && !ERASURE_INTERVAL_MS.contains(ms)) {
            let least = Period(*ERASURE_INTERVAL_MS.start());
            let most = Period(*ERASURE_INTERVAL_MS.end());
            return Err(refused("every", format!("is {}; expected 0, or {least} to {most}", Period(ms))));
        }

        let last = self.parts.erasure;
        let is_repeated = request.is_some_and(|request| self.parts.erasure_requests.contains(&request));
        if is_repeated || after.is_some_and(|after| after != last.number) {
            return Ok(self.reply_with_version(false));
        }
        let parts = Arc::make_mut(&mut self.parts);
        parts.erasure_requests.extend(request);
        parts.erasure_requests.drain(..parts.erasure_requests.len().saturating_sub(ERASURE_REQUESTS_MAX));
        parts.erasure = Erasure {
            number: last.number.saturating_add(1),
            time_ms,
            every_ms: every_ms.or(last.every_ms).filter(|ms| *ms > 0),
            first_newer_group: self.next_group.get(),
        };
        Ok(self.reply_with_version(true))
    }

    /// Sets a topic's settings, and records a request to compact now. Returns whether anything has changed.
    pub(in crate::meta) fn set_cleanup(&mut self, topic: TopicId, cleanup: Cleanup, compacts_now: bool) -> bool {
        if cleanup == self.parts.cleanup(topic) && !compacts_now {
            return false;
        }
        let parts = Arc::make_mut(&mut self.parts);
        parts.set_cleanup(topic, cleanup);
        if compacts_now {
            parts.compaction_requests.insert(topic, self.version + 1);
        }
        true
    }

    /// Sets the settings of a topic that is being imported. Its retention limits follow in a later command.
    pub(in crate::meta) fn import_cleanup(
        &mut self,
        topic: TopicId,
        change: CleanupChange,
        kafka: Option<KafkaSettings>,
    ) -> Result<MetaReply, MetaRejected> {
        kafka.as_ref().map_or(Ok(()), |settings| self.check_kafka_settings(Some(topic), false, settings))?;
        let is_kafka_changed = kafka.is_some_and(|settings| self.set_kafka_settings(topic, settings));
        let cleanup = self.parts.cleanup(topic).changed(change, self.kafka_settings(topic));
        let is_changed = self.set_cleanup(topic, cleanup, false) || is_kafka_changed;
        Ok(self.reply_with_etag(topic, is_changed))
    }
}
