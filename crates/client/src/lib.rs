//! The Quorate client: leader discovery, batching, idempotent publishing, reading.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use futures::StreamExt;
//! use quorate_client::{Client, Message, Start};
//!
//! let client = Client::connect("127.0.0.1:50051")?;
//! let publisher = client.publisher("orders").build().await?;
//! let published = publisher.publish(Message::new("a cup of tea").ordering_key("table-7")).await?;
//! println!("partition {} offset {}", published.partition, published.offset);
//!
//! let mut reader = client.reader("orders").from(Start::Earliest).stop_at_end().build().await?;
//! while let Some(message) = reader.next().await {
//!     println!("{:?}", message?.data);
//! }
//! # Ok(()) }
//! ```
//!
//! One address of any node is enough. The client learns the leaders from the cluster map. It connects to them directly
//! if it can, and otherwise goes through a node that it can reach. It watches the maps of two nodes, so that a frozen
//! node can't hide a failover.
//!
//! A request ends as done, failed or *unknown*, within its deadline. Unknown is not failed: the types
//! keep them apart ([`PublishError`], [`ClientError::executed`]).
//!
//! | module | what it holds |
//! |---|---|
//! | `client` | [`Client`] and its settings: the entry point |
//! | `publisher` | [`Publisher`]: batches, producer id and sequences, order, retry, back-pressure |
//! | `reader` | [`Reader`]: an async stream that survives lost leaders |
//! | `subscriber` | [`Subscriber`]: deliveries of a subscription, their handlers, acks and nacks |
//! | `topics`, `subscriptions`, `routes` | [`Topics`], [`Subscriptions`] and [`Routes`]: administration |
//! | `consumer_groups` | [`ConsumerGroups`]: members, offsets and lag of Kafka's consumer groups |
//! | `consumer_name` | the name under which a subscription's status lists a consumer |
//! | `access` | [`Access`]: the access mode, API keys, grants and quotas |
//! | `cluster`, `placement` | [`Cluster`]: the status of nodes and replicas, and replica moves |
//! | `messages` | [`Messages`]: single messages, looked up, listed, cancelled, deleted |
//! | `message` | [`Message`] and [`ReceivedMessage`] |
//! | `transaction`, `requests` | [`Transaction`]; [`RequestBuilder`] and [`Replier`] |
//! | `schedules` | [`Schedules`]: messages that the broker publishes at planned times |
//! | `schemas` | [`Schemas`]: the formats that topics enforce |
//! | `streams` | [`Streams`]: event sourcing on keyed topics; [`Projection`] |
//! | `bus` | with the feature `bus`: requests, events, tasks and sagas between services |
//! | `envelope` | with the feature `envelope`: end-to-end encryption and signatures, `Keyring` |
//! | `blobs` | with the feature `blobs`: payloads of any size |
//! | `json` | with the feature `json`: values in messages, `Message::json` and `ReceivedMessage::json` |
//! | `otel`, `span` | with the feature `otel`: OpenTelemetry traces from publisher to subscriber |
//! | `archive` | [`Archive`]: the exports and imports behind backups and mirrors |
//! | `error` | [`ClientError`]: reason, metadata, whether executed, whether to retry |
//! | `routing` | the cluster map, and the choice of a connection for each request |
//! | `connection` | connections that are kept up in the background, over replaceable byte streams |
//! | `outage` | how workers wait for the cluster, and log it |
//! | `unary` | [`Unary`]: one call per message, for benchmarks |
//! | `call`, `batching`, `retry`, `wire` | unary requests, retried until their deadline |
//!
//! Rules that broker and client must agree on, such as the batch format or the table of errors, are not in this crate.
//! They are in `quorate-types`, and the parts that users need are re-exported here.

mod access;
mod archive;
mod batching;
#[cfg(feature = "blobs")]
mod blobs;
mod burst;
#[cfg(feature = "bus")]
mod bus;
mod call;
mod client;
mod cluster;
mod connection;
mod consumer_groups;
mod consumer_name;
mod diagnosis;
#[cfg(feature = "envelope")]
mod envelope;
mod erasure;
mod error;
#[cfg(any(test, feature = "json"))]
mod json;
mod message;
mod messages;
#[cfg(feature = "otel")]
mod otel;
mod outage;
mod placement;
mod proxy;
mod publisher;
mod reader;
mod requests;
mod retry;
mod routes;
mod routing;
mod schedules;
mod schemas;
mod span;
mod store;
mod streams;
mod subscriber;
mod subscriptions;
mod topics;
mod trace;
mod transaction;
mod unary;
mod wire;
mod zones;

pub use access::{
    Access, AccessMode, AccessSettings, Grant, Identity, KeyInfo, NewKey, Quota, QuotaInfo, Refusal, RefusalReport,
};
pub use archive::Archive;
#[cfg(feature = "blobs")]
pub use blobs::{Blob, BlobReader, Blobs, PublishedBlob};
#[cfg(feature = "bus")]
pub use bus::{
    Bus, BusOptions, BusSettings, EventOptions, Handled, HandlerCall, HandlerKind, HandlerOptions, MessageCall,
    Proceed, RawAttempt, RawHandler, Saga, SagaCall, SagaFailure, SagaIntervention, SagaQuery, SagaState, SagaStatus,
    SagaStep, Sagas, ScheduleOptions, ScheduleTarget, SubmitOptions, Task, TaskHandle, step,
};
pub use call::EncodedCall;
pub use client::{Client, ClientBuilder};
pub use cluster::{Cluster, HealthStatus, NodeEncryption, NodeHealth, NodeMetrics};
#[cfg(feature = "tls")]
pub use connection::TlsSettings;
pub use connection::{BoxIo, ConnectionSettings, Connector, Io, tcp_connector};
pub use consumer_groups::{
    ConsumerGroup, ConsumerGroupList, ConsumerGroups, GroupMember, GroupOffset, GroupPartition, GroupPosition,
    ShareGroup,
};
pub use diagnosis::{Diagnosis, Finding, FindingSubject};
#[cfg(feature = "envelope")]
pub use envelope::{
    KeyEntry, KeyService, KeyServiceError, Keyring, KeyringFile, Opener, OpeningReader, OpeningReaderBuilder,
    OpeningSubscriber, OpeningSubscriberBuilder, Sealer, SealingKey, Signer, SignerEntry, SigningKey, Unopened,
};
pub use erasure::{Erasure, NodeErasure};
pub use error::{Cause, ClientError, EnvelopeFault};
pub use message::{Envelope, Message, ReceivedMessage};
pub use messages::{
    Cancellation, Deletion, MessagePage, MessageQuery, MessageState, MessageStatus, Messages, UnknownReason,
};
pub use placement::replicas::{DivergedCopy, VerifiedPartition};
pub use placement::{ClusterStatus, NodeStatus, PartitionCondition, PlannedMove, ReplicaMove};
pub use proxy::Proxy;
pub use publisher::{PublishError, Published, Publisher, PublisherBuilder, Receipt, Totals};
pub use reader::{Reader, ReaderBuilder, Start};
pub use requests::{Gathered, Replier, Reply, Request, RequestBuilder};
pub use retry::RetrySettings;
pub use routes::{Route, RouteStrategy, RouteTested, Routes, SkipUnhealthy};
pub use routing::{ClusterView, Leadership, NodeView, PartitionView, TopicView};
pub use schedules::{Missed, Schedule, ScheduleSpec, ScheduleStatus, Schedules, Timing};
pub use schemas::{
    PutSchema, Schema, SchemaCompatibility, SchemaEncoding, SchemaRevision, SchemaType, Schemas, TopicSchema,
};
pub use store::{Change, Entry, ListOptions, Store, Watch, WatchOptions};
#[cfg(feature = "json")]
pub use streams::Aggregate;
pub use streams::{Expected, Projection, Streams, Version};
pub use subscriber::{
    CloseOutcome, Delivery, HandlerAttempt, HandlerError, HandlerSlot, Settled, Subscriber, SubscriberBuilder,
    SubscriberControl,
};
pub use subscriptions::{
    CircuitBreaker, Consumer, ConsumerKind, ConsumerState, DeadLetterPolicy, DeliveryControls, FilterFailure,
    FilterTest, FilterTested, Ownership, PartitionProgress, Push, PushFormat, Redrive, Redriven, Removal,
    RemovalPreview, RetryPolicy, SkippedTotals, Subscription, SubscriptionNumbers, SubscriptionPartitionStatus,
    SubscriptionSpec, SubscriptionUpdate, Subscriptions,
};
pub use trace::{SubscriptionTrace, Trace, TraceCopy, TraceEvent};
pub use transaction::{Committed, Decided, HalfMessage, Hold, PendingTransaction, PendingTransactions, Transaction};
pub use unary::Unary;
pub use zones::Zones;

pub use topics::{
    CleanupStatus, Compaction, CreatedTopic, DeletedTopic, LocalRetention, PartitionStatus, Retention, TierStatus,
    Topic, TopicOptions, TopicSpec, TopicUpdate, Topics, Unhandled, UnhandledStatus,
};

pub use quorate_types::forecast::{Accuracy, BacklogForecast, Forecast};
pub use quorate_types::{
    Codec as Compression, Executed, MessageId, NodeId, OpaqueIdError, Partitioner, Reason, TopicId, TopicName,
    partition_for_key,
};

/// The largest accepted response: a full batch or page, plus a margin.
const ANSWER_BYTES_MAX: usize = 32 << 20;
