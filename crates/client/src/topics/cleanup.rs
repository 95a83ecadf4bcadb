//! The options of [`Topics`] for queues and compaction, and the status that belongs to them.

use std::time::{Duration, SystemTime};

use quorate_proto::v1 as pb;
use quorate_proto::v1::topic_service_client::TopicServiceClient;

use super::{Topic, Topics};
use crate::call::call;
use crate::error::ClientError;
use crate::wire::wire_duration;

/// The settings of compaction; see [`Topics::with_compaction`]. Start from the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Compaction {
    /// For how long a tombstone stays after the older values of its key are removed. Default 1 day.
    pub tombstone_retention: Option<Duration>,
    /// The minimum age of a message before compaction may remove it.
    pub min_lag: Option<Duration>,
    /// The age at which a message is compacted even if a subscription still needs it.
    pub max_lag: Option<Duration>,
    /// Whether compaction has started. If not, the topic keeps every message until [`Topics::compact`] is called. Only
    /// responses set this field.
    pub started: bool,
}

/// How a partition frees settled, replaced and deleted messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CleanupStatus {
    /// The current step of the rewrite that removes messages from the partition's log: `waiting`, `reading`, `copying`,
    /// `verifying` or `failed`. Empty if there is no rewrite.
    pub activity: String,
    /// The progress of the activity.
    pub percent: u32,
    /// The kind of obstacle to a rewrite, or to freeing a queue's oldest message, such as `subscription`. May be empty.
    pub blocked_by: String,
    /// The name of the subscription or snapshot that is the obstacle, if the caller may see it.
    pub blocker: String,
    /// A description of the obstacle in `blocked_by`, as a clause for people to read.
    pub why: String,
    /// For how long the present leader has seen that obstacle.
    pub blocked_for: Duration,
    /// The offset up to which the partition is compacted. Before it, no key has two messages.
    pub compacted_offset: u64,
    /// The bytes that were appended to a compacted topic after `compacted_offset`.
    pub uncompacted_bytes: u64,
    /// The offset before which no subscription needs a message. It is set only if the topic has a retention of
    /// acknowledged messages.
    pub settled_offset: Option<u64>,
    /// Whether the partition belongs to a queue and has reached a limit, so that it refuses publishers.
    pub full: bool,
    /// Whether a rewrite was requested, and isn't finished.
    pub requested: bool,
    /// The number of finished rewrites.
    pub rewrites: u64,
    /// The status of the partition's messages in object storage. It is present if the topic has a local retention, or
    /// the partition still has messages there.
    pub tier: Option<super::TierStatus>,
    /// The status of the messages that no consumer has handled. It is present while a queue has such a job.
    pub unhandled: Option<UnhandledStatus>,
    /// When the message at the settled offset is due, if that is in the future.
    pub oldest_due_time: Option<SystemTime>,
    /// The number of failed attempts of the message at the settled offset. It is the highest count among the
    /// subscriptions that still need the message, and among the message's dead letters that aren't published yet.
    pub oldest_attempts: u32,
    /// The bytes of unneeded messages after the message at the settled offset. They stay as long as that message does,
    /// because the queue is keyed or has a tier.
    pub held_bytes: u64,
}

/// What a queue does with a job that nobody has handled, and that no subscription takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Unhandled {
    /// Another name for the default.
    Report,
    /// The job is reported, stays, and counts towards the queue's limits.
    #[default]
    Keep,
    /// The job is removed like an acknowledged one.
    Drop,
}

/// The jobs of a queue that no subscription takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnhandledStatus {
    /// The number of unhandled jobs.
    pub messages: u64,
    /// The offset of the oldest unhandled job.
    pub first_offset: Option<u64>,
    /// Whether [`Cluster::diagnose`](crate::Cluster::diagnose) has a notice about the unhandled jobs.
    pub reported: bool,
}

impl Unhandled {
    /// The name in the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Report => "report",
            Self::Keep => "keep",
            Self::Drop => "drop",
        }
    }

    /// The value with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        [Self::Report, Self::Keep, Self::Drop].into_iter().find(|it| it.name() == name)
    }
}

impl Topics {
    /// Makes the following creations and updates choose whether the topic is a queue. A queue never removes a message
    /// that a subscription needs. It has no limit on age, and at its limit on bytes or messages it refuses publishers
    /// with `QUEUE_FULL`. An update can change this only while the topic is empty.
    ///
    /// ```no_run
    /// # use quorate_client::{Client, ClientError, TopicSpec};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// client.topics().with_queue(true).create(TopicSpec::named("jobs")).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_queue(mut self, queue: bool) -> Self {
        self.options.queue = Some(queue);
        self
    }

    /// Makes the following creations and updates set the age at which a message that no subscription needs is removed.
    /// In a topic that is no queue, the message also stays while a subscription needs an earlier one. `None` means
    /// 1 hour in a queue. Otherwise it means never, but a new topic with the default retention gets 7 days.
    #[must_use]
    pub fn with_acknowledged_retention(mut self, age: Option<Duration>) -> Self {
        self.options.acknowledged_retention = Some(age);
        self
    }

    /// Makes the following creations and updates choose what a queue does with the jobs that no subscription takes.
    #[must_use]
    pub fn with_unhandled(mut self, unhandled: Unhandled) -> Self {
        self.options.unhandled = Some(unhandled);
        self
    }

    /// Makes the following creations and updates set or end compaction, which keeps only the last message of each
    /// ordering key. Offsets never change.
    #[must_use]
    pub fn with_compaction(mut self, compaction: Option<Compaction>) -> Self {
        self.options.compaction = Some(compaction);
        self
    }

    /// Describes how an existing topic differs from the kind that [`Topics::with_queue`] and
    /// [`Topics::with_compaction`] have asked for. [`Topics::create_if_missing`] logs these warnings.
    #[must_use]
    pub fn kind_warnings(&self, existing: &Topic) -> Vec<String> {
        let queue = match self.options.queue {
            Some(true) if !existing.queue => {
                Some("isn't a queue, so it doesn't keep the jobs that no subscription takes")
            }
            Some(false) if existing.queue => Some("is a queue"),
            _ => None,
        };
        let compaction = match self.options.compaction {
            Some(Some(_)) if existing.compaction.is_none() => Some("isn't compacted"),
            Some(None) if existing.compaction.is_some() => {
                Some("is compacted, so it keeps only each key's last message")
            }
            _ => None,
        };

        let name = &existing.name;
        let differences = queue.into_iter().chain(compaction);
        differences.map(|difference| format!("topic {name} exists already, and {difference}")).collect()
    }

    /// Asks every partition of a compacted topic to compact now, and starts compaction if it hasn't been started.
    /// Returns at once; [`CleanupStatus::requested`] is false again when a partition is done.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`; `INVALID_ARGUMENT` if the topic has no compaction.
    pub async fn compact(&self, name: impl Into<String>) -> Result<(), ClientError> {
        let request = pb::CompactTopicRequest { name: name.into() };
        let answered = call(self.client.router(), "CompactTopic", |channel| {
            let request = request.clone();
            Box::pin(async move { TopicServiceClient::new(channel).compact_topic(request).await })
        });
        answered.await.into_result().map(drop)
    }
}

fn duration(wire: Option<prost_types::Duration>) -> Option<Duration> {
    Duration::try_from(wire?).ok()
}

fn time(wire: Option<prost_types::Timestamp>) -> Option<SystemTime> {
    SystemTime::try_from(wire?).ok()
}

impl From<Compaction> for pb::Compaction {
    fn from(Compaction { tombstone_retention, min_lag, max_lag, started }: Compaction) -> Self {
        let [tombstone_retention, min_lag, max_lag] =
            [tombstone_retention, min_lag, max_lag].map(|time| time.map(wire_duration));
        Self { tombstone_retention, min_lag, max_lag, started }
    }
}

impl From<pb::Compaction> for Compaction {
    fn from(pb::Compaction { tombstone_retention, min_lag, max_lag, started }: pb::Compaction) -> Self {
        let [tombstone_retention, min_lag, max_lag] = [tombstone_retention, min_lag, max_lag].map(duration);
        Self { tombstone_retention, min_lag, max_lag, started }
    }
}

impl From<pb::CleanupStatus> for CleanupStatus {
    fn from(status: pb::CleanupStatus) -> Self {
        Self {
            activity: status.activity,
            percent: status.percent,
            blocked_by: status.blocked_by,
            blocker: status.blocker,
            why: status.why,
            blocked_for: duration(status.blocked_for).unwrap_or_default(),
            compacted_offset: status.compacted_offset,
            uncompacted_bytes: status.uncompacted_bytes,
            settled_offset: status.settled_offset,
            full: status.full,
            requested: status.requested,
            rewrites: status.rewrites,
            tier: status.tier.map(Into::into),
            unhandled: status.unhandled.map(|it| UnhandledStatus {
                messages: it.messages,
                first_offset: it.first_offset,
                reported: it.reported,
            }),
            oldest_due_time: time(status.oldest_due_time),
            oldest_attempts: status.oldest_attempts,
            held_bytes: status.held_bytes,
        }
    }
}
