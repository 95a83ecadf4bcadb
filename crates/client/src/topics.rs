//! [`Topics`]: creates, looks up, changes and deletes topics.

mod cleanup;
mod tier;
mod wire;

pub use cleanup::{CleanupStatus, Compaction, Unhandled, UnhandledStatus};
pub use tier::{LocalRetention, TierStatus};

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use quorate_proto::v1 as pb;
use quorate_proto::v1::topic_service_client::TopicServiceClient;
use quorate_types::{Executed, Partitioner, Reason, TopicId};
use tracing::warn;

use crate::call::{call, found_or_created};
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::retry::Deadline;
use crate::wire::request_id;

/// How long [`Topics::create`] waits for the new topic to appear in this client's map.
const MAP_UPDATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The topics of a cluster; from [`Client::topics`].
///
/// Every request is retried until the client's deadline. Retries are idempotent, so a lost response does no harm.
#[derive(Debug, Clone)]
pub struct Topics {
    client: Client,
    pub(crate) options: TopicOptions,
    force: bool,
}

/// The settings that the `with_` methods of [`Topics`] choose, as one value for [`Topics::with_options`]. Start from
/// the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicOptions {
    /// See [`Topics::with_deduplication_window`].
    pub deduplication_window: Option<Duration>,
    /// See [`Topics::with_partitioner`]. Only for creations.
    pub partitioner: Partitioner,
    /// See [`Topics::with_default_limit`]. Only for creations.
    pub default_limits: Vec<String>,
    /// See [`Topics::with_queue`].
    pub queue: Option<bool>,
    /// See [`Topics::with_acknowledged_retention`].
    pub acknowledged_retention: Option<Option<Duration>>,
    /// See [`Topics::with_compaction`].
    pub compaction: Option<Option<Compaction>>,
    /// See [`Topics::with_local_retention`].
    pub local_retention: Option<Option<LocalRetention>>,
    /// See [`Topics::with_unhandled`].
    pub unhandled: Option<Unhandled>,
    /// Kafka's topic settings to add or replace. An empty value removes one.
    pub kafka_settings: BTreeMap<String, String>,
}

/// The settings of a new topic. Unset fields take the broker's defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TopicSpec {
    /// The name: `[A-Za-z0-9._-]{1,249}`, but not `.` or `..`. `_audit` and `_quorate*` are reserved.
    pub name: String,
    /// Number of partitions, 1 to 1,000. Default 1.
    pub partitions: Option<u32>,
    /// Replicas per partition, 1 to the number of nodes. Default 3 with at least 3 nodes, otherwise 1.
    pub replication_factor: Option<u32>,
    /// The limits beyond which the oldest messages are deleted, even unfinished ones. Default: the cluster's. Usually a
    /// message then stays for 7 days, and after that while a subscription has yet to finish it.
    pub retention: Option<Retention>,
    /// Maximum size of a message. Default 1 MiB, at most 16 MiB.
    pub max_message_bytes: Option<u64>,
    /// Up to 64 labels. Keys and values have at most 63 bytes.
    pub labels: BTreeMap<String, String>,
}

/// The retention limits of a topic. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    /// How long messages are retained.
    pub age: Option<Duration>,
    /// Bytes retained per partition.
    pub bytes: Option<u64>,
    /// Messages retained per partition.
    pub messages: Option<u64>,
}

/// Changes to a topic; absent fields stay as they are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TopicUpdate {
    /// Replaces all retention limits. It also ends the default of removing finished messages after 7 days, unless the
    /// update names [that time](Topics::with_acknowledged_retention).
    pub retention: Option<Retention>,
    /// The new maximum size of a message, at most 16 MiB.
    pub max_message_bytes: Option<u64>,
    /// Replaces all labels.
    pub labels: Option<BTreeMap<String, String>>,
    /// The new partition count, which can only grow. Growing it maps ordering keys to other partitions.
    pub partitions: Option<u32>,
    /// The new replication factor. Replicas are added or removed one at a time.
    pub replication_factor: Option<u32>,
    /// Fails with `ETAG_MISMATCH` if the topic was changed since this etag was read.
    pub etag: Option<String>,
}

/// A topic as the broker describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Topic {
    /// The name, unique in the cluster while the topic exists.
    pub name: String,
    /// The id, which is never reused in the cluster.
    pub topic_id: u64,
    /// Number of partitions.
    pub partitions: u32,
    /// Replicas of each partition.
    pub replication_factor: u32,
    /// The limits beyond which the oldest messages are deleted.
    pub retention: Retention,
    /// Largest message in bytes.
    pub max_message_bytes: u64,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// The version of the settings, for [`TopicUpdate::etag`].
    pub etag: String,
    /// The status of each partition. Only [`Topics::get`] fills it.
    pub partition_status: Vec<PartitionStatus>,
    /// For how long the topic recognises a repeated [deduplication id](crate::Message::deduplication_id).
    pub deduplication_window: Duration,
    /// When the topic was created.
    pub create_time: Option<SystemTime>,
    /// When its settings were last changed.
    pub update_time: Option<SystemTime>,
    /// A time since which the topic's number of partitions hasn't changed.
    pub partitions_time: Option<SystemTime>,
    /// The settings that Kafka clients have given the topic, except those that other fields show.
    pub kafka_settings: BTreeMap<String, String>,
    /// By partition, the offset before which Kafka's `DeleteRecords` has removed all messages.
    pub removed_before_offsets: Vec<u64>,
    /// See [`Topics::with_queue`].
    pub queue: bool,
    /// See [`Topics::with_acknowledged_retention`].
    pub acknowledged_retention: Option<Duration>,
    /// See [`Topics::with_compaction`].
    pub compaction: Option<Compaction>,
    /// See [`Topics::with_local_retention`].
    pub local_retention: Option<LocalRetention>,
    /// See [`Topics::with_unhandled`]. `None` if the topic is no queue and has the default.
    pub unhandled: Option<Unhandled>,
    /// How each partition frees messages, by partition number. Partitions that only retention cleans up are left out.
    pub cleanup: BTreeMap<u32, CleanupStatus>,
    /// The Kafka settings that don't have Kafka's meaning in this topic, each with the reason.
    pub ineffective_kafka_settings: BTreeMap<String, String>,
    /// The schema of its messages.
    pub schema: Option<crate::TopicSchema>,
}

/// The subscriptions and routes that were deleted with a topic, as far as the caller may see them. Both lists are empty
/// after a retry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeletedTopic {
    /// The names of its subscriptions.
    pub subscriptions: Vec<String>,
    /// The names of the routes whose source it was.
    pub routes: Vec<String>,
}

/// One partition of a topic, as its leader describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PartitionStatus {
    /// Partition number, from 0.
    pub partition: u32,
    /// The leader's node id; `None` while there is no leader.
    pub leader: Option<u64>,
    /// The node ids of the replicas. The first is the preferred leader.
    pub replicas: Vec<u64>,
    /// Offset of the oldest retained record.
    pub log_start_offset: u64,
    /// Offset that the next record will get.
    pub end_offset: u64,
    /// Size of the retained records.
    pub bytes: u64,
    /// Number of individually deleted messages between the start and end offsets.
    pub deleted_messages: u64,
    /// Whether the leader didn't answer in time. If so, the offsets and bytes are unknown.
    pub unavailable: bool,
}

/// The result of [`Topics::create`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatedTopic {
    /// The new topic.
    pub topic: Topic,
    /// Warnings about the topic's settings, such as a replication factor of 1.
    pub warnings: Vec<String>,
}

impl Topics {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, options: TopicOptions::default(), force: false }
    }

    /// Lets the following updates add partitions although messages with ordering keys are unfinished, or deduplication
    /// ids are within their window.
    #[must_use]
    pub fn force(self) -> Self {
        Self { force: true, ..self }
    }

    /// Replaces all options that later creations and updates through the returned handle use.
    #[must_use]
    pub fn with_options(self, options: TopicOptions) -> Self {
        Self { options, ..self }
    }

    /// Makes the following creations choose the hash that places ordering keys. With [`Partitioner::Murmur2`], a key
    /// has the partition that Kafka's Java producer gives it. Such a topic keeps its number of partitions.
    #[must_use]
    pub fn with_partitioner(mut self, partitioner: Partitioner) -> Self {
        self.options.partitioner = partitioner;
        self
    }

    /// Makes the following creations and updates set the topic's deduplication window: the time for which it
    /// recognises a repeated [deduplication id](crate::Message::deduplication_id). 1 s to 7 days; a new topic's default
    /// is 10 minutes.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use quorate_client::{Client, ClientError, TopicSpec};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let topics = client.topics().with_deduplication_window(Duration::from_secs(3_600));
    /// topics.create(TopicSpec::named("payments")).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_deduplication_window(mut self, window: Duration) -> Self {
        self.options.deduplication_window = Some(window);
        self
    }

    /// Makes the following creations use the cluster's default for one retention limit, instead of the value in their
    /// spec. `limit` is `age` or `bytes`. Without this call, a spec's retention replaces all defaults.
    #[must_use]
    pub fn with_default_limit(mut self, limit: &str) -> Self {
        self.options.default_limits.push(limit.to_owned());
        self
    }

    /// Creates a topic. Retries carry the same request id, so they return the topic of the first attempt.
    ///
    /// # Errors
    /// `TOPIC_EXISTS`, `INVALID_NAME`, `RESERVED_NAME`, `TOO_MANY_PARTITIONS`, `REPLICATION_FACTOR_TOO_HIGH`, …
    pub async fn create(&self, spec: TopicSpec) -> Result<CreatedTopic, ClientError> {
        self.create_topic(spec.into()).await
    }

    /// Creates a topic that indexes its messages by ordering key, for [`Streams`](crate::Streams). Its partition count
    /// can't change. It retains messages forever unless `spec` has a retention.
    ///
    /// # Errors
    /// As [`Topics::create`].
    pub async fn create_keyed(&self, spec: TopicSpec) -> Result<CreatedTopic, ClientError> {
        self.create_topic(pb::Topic { keyed: true, ..spec.into() }).await
    }

    async fn create_topic(&self, topic: pb::Topic) -> Result<CreatedTopic, ClientError> {
        let name = topic.name.clone();
        let partitioner = Some(self.options.partitioner).filter(|it| *it != Partitioner::default());
        let partitioner = partitioner.map(|it| it.to_string()).unwrap_or_default();
        let default_limits = self.options.default_limits.clone();
        let topic = pb::Topic { partitioner, default_limits, ..self.options.applied_to(topic) };
        let request = pb::CreateTopicRequest { topic: Some(topic), request_id: request_id() };
        let response = call(self.client.router(), "CreateTopic", |channel| {
            let request = request.clone();
            Box::pin(async move { TopicServiceClient::new(channel).create_topic(request).await })
        });
        let response = response.await.into_result()?;
        // Wait for the topic to reach the client's map. A timeout is harmless: a new publisher waits for it too.
        let _ = self.client.find_by(&name, Deadline::after(MAP_UPDATE_TIMEOUT)).await;
        Ok(CreatedTopic { topic: present(response.topic)?, warnings: response.warnings })
    }

    /// Returns the topic of this name, and creates it from `spec` if it is missing. An existing topic keeps its
    /// settings, even if they differ from `spec`. Safe to call at every start, and concurrently. If the topic is of
    /// another kind than was asked for, this logs [a warning](Topics::kind_warnings).
    ///
    /// # Errors
    /// As [`Topics::create`], except `TOPIC_EXISTS`.
    pub async fn create_if_missing(&self, spec: TopicSpec) -> Result<Topic, ClientError> {
        self.ensure(spec.into()).await
    }

    /// Like [`Topics::create_if_missing`], but a new topic is [keyed](Topics::create_keyed).
    ///
    /// # Errors
    /// As [`Topics::create_if_missing`]; `TOPIC_NOT_KEYED`.
    pub async fn create_keyed_if_missing(&self, spec: TopicSpec) -> Result<Topic, ClientError> {
        let topic = self.ensure(pb::Topic { keyed: true, ..spec.into() }).await?;
        if topic.is_keyed() {
            return Ok(topic);
        }
        Err(ClientError::known(Reason::TopicNotKeyed, format!("topic {} exists, and isn't keyed", topic.name)))
    }

    async fn ensure(&self, topic: pb::Topic) -> Result<Topic, ClientError> {
        let look = || self.get_existing(&topic.name);
        let create = || async { self.create_topic(topic.clone()).await.map(|created| created.topic) };
        found_or_created(self.client.router().retry(), [Reason::TopicNotFound, Reason::TopicExists], look, create).await
    }

    /// Like [`Topics::get`], and logs a warning if the topic is of another kind than the options ask for.
    async fn get_existing(&self, name: &str) -> Result<Topic, ClientError> {
        let existing = self.get(name).await?;
        for warning in self.kind_warnings(&existing) {
            warn!("{warning}");
        }
        Ok(existing)
    }

    /// Looks up a topic, with the status of its partitions.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`.
    pub async fn get(&self, name: impl Into<String>) -> Result<Topic, ClientError> {
        let request = pb::GetTopicRequest { name: name.into() };
        let response = call(self.client.router(), "GetTopic", |channel| {
            let request = request.clone();
            Box::pin(async move { TopicServiceClient::new(channel).get_topic(request).await })
        });
        present(response.await.into_result()?.topic)
    }

    /// Lists all topics, sorted by name, without the status of their partitions.
    ///
    /// # Errors
    /// If the cluster can't be reached.
    pub async fn list(&self) -> Result<Vec<Topic>, ClientError> {
        let mut topics = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = pb::ListTopicsRequest { page_size: 1000, page_token };
            let response = call(self.client.router(), "ListTopics", |channel| {
                let request = request.clone();
                Box::pin(async move {
                    let client = TopicServiceClient::new(channel);
                    client.max_decoding_message_size(crate::ANSWER_BYTES_MAX).list_topics(request).await
                })
            });
            let response = response.await.into_result()?;
            topics.extend(response.topics.into_iter().map(Topic::from));
            page_token = response.next_page_token;
            if page_token.is_empty() {
                return Ok(topics);
            }
        }
    }

    /// Changes a topic.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`; `ETAG_MISMATCH`. Without [`Topics::force`], `WOULD_MOVE_KEYS` if new partitions would break
    /// the order of keys, or deduplication.
    pub async fn update(&self, name: impl Into<String>, update: TopicUpdate) -> Result<Topic, ClientError> {
        let request = update.into_request(name.into(), &self.options, self.force);
        let response = call(self.client.router(), "UpdateTopic", |channel| {
            let request = request.clone();
            Box::pin(async move { TopicServiceClient::new(channel).update_topic(request).await })
        });
        present(response.await.into_result()?.topic)
    }

    /// Deletes a topic with all its messages. Returns the subscriptions and routes that were deleted with it.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`; `TOPIC_IN_USE` if a subscription of another topic sends its dead letters there, a route
    /// leads there, or an undecided half message names the topic.
    pub async fn delete(&self, name: impl Into<String>) -> Result<DeletedTopic, ClientError> {
        let request = pb::DeleteTopicRequest { name: name.into(), request_id: request_id() };
        let answered = call(self.client.router(), "DeleteTopic", |channel| {
            let request = request.clone();
            Box::pin(async move { TopicServiceClient::new(channel).delete_topic(request).await })
        });
        let pb::DeleteTopicResponse { subscriptions, routes } = answered.await.into_result()?;
        Ok(DeletedTopic { subscriptions, routes })
    }
}

fn present(topic: Option<pb::Topic>) -> Result<Topic, ClientError> {
    topic.map(Topic::from).ok_or_else(missing_topic)
}

fn missing_topic() -> ClientError {
    ClientError::new(Cause::Protocol, "an answer without a topic").with_executed(Executed::Maybe)
}

impl Topic {
    /// Returns true if the topic indexes its messages by ordering key.
    #[must_use]
    pub fn is_keyed(&self) -> bool {
        TopicId::new(self.topic_id).is_keyed()
    }

    /// Returns the hash that places the topic's ordering keys.
    #[must_use]
    pub fn partitioner(&self) -> Partitioner {
        TopicId::new(self.topic_id).partitioner()
    }
}

impl TopicSpec {
    /// Creates a spec with this name and the broker's defaults.
    #[must_use]
    pub fn named(name: impl Into<String>) -> Self {
        Self { name: name.into(), ..Self::default() }
    }
}
