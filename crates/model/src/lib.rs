//! The broker's data model: ids, records, commands and the two replicated state machines.
//!
//! Everything here is a synchronous function on plain data. The crate performs no IO, reads no clock, draws no random
//! number and never depends on the iteration order of a hash map. So all replicas that apply the same commands reach
//! the same state, byte for byte. The leader puts the time into the command, and side effects are returned as values.
//!
//! Storage keys belong in `quorate-storage`, Raft in `quorate-consensus`, and wire types in `quorate-proto`.
//!
//! | module | what it holds |
//! |---|---|
//! | [`access`] | access control: API keys, roles and grants |
//! | [`ids`] | id types for nodes, replicas, groups, topics and subscriptions; offsets |
//! | [`names`] | names of topics and subscriptions, validated once, at the edge |
//! | [`limits`] | all limits, by name |
//! | [`record`] | one message as stored in the log |
//! | [`batch`] | the record batch: stored, replicated and delivered as the same bytes |
//! | [`blob`], [`provenance`] | the attributes that name a blob, and those of a dead letter |
//! | [`policy`] | retries and dead letters |
//! | [`controls`] | pausing, circuit breakers and push |
//! | [`partitioner`] | ordering key → partition |
//! | [`pubsub_names`] | the Pub/Sub project and id in a local name |
//! | [`pem`] | tolerant reading of PEM files |
//! | [`message_id`] | the opaque id from which the broker finds a message again |
//! | [`ack_id`] | the opaque id of one delivery |
//! | [`codec`] | the encoding of commands, replies and checkpoints |
//! | [`level`] | feature levels: which commands a cluster may write |
//! | [`command`], [`reply`] | Raft proposals and their results |
//! | [`machine`] | the replicated state machine: a partition or the metadata |
//! | [`partition`] | appends, idempotent producers, the offset index, subscriptions and their deliveries |
//! | [`meta`] | nodes, topics, subscriptions, placement on a hash ring, the cluster map |
//! | `saga` | with the feature `sagas`: the stored state of a saga, and its transitions |
//! | [`coordinator`] | Kafka's consumer groups, committed offsets and transactional ids |
//! | [`reason`] | the one table of errors that a caller can see |
//! | [`diagnosis`] | the rules that find causes of problems in status and metrics |
//! | [`sabotage`] | injected bugs that the tests must catch |

pub mod access;
pub mod ack_id;
pub mod batch;
pub mod blob;
pub mod codec;
pub mod command;
pub mod controls;
pub mod coordinator;
pub mod diagnosis;
pub mod ids;
pub mod level;
pub mod limits;
pub mod machine;
pub mod message_id;
pub mod meta;
pub mod names;
mod opaque;
pub mod partition;
pub mod partitioner;
pub mod pem;
pub mod period;
pub mod policy;
pub mod provenance;
pub mod pubsub_names;
pub mod reason;
pub mod record;
pub mod reply;
pub mod sabotage;
#[cfg(feature = "sagas")]
pub mod saga;

mod varint;

pub use ack_id::AckId;
pub use batch::{BatchError, BatchHeader, Codec, CodecChoice, ProducerStamp, RecordBatch, RecordBatchBuilder};
pub use codec::CodecError;
pub use command::{Command, MetaCommand, PartitionCommand};
pub use ids::{ClusterId, GroupId, NodeId, Offset, PartitionId, ProducerId, ReplicaId, SubscriptionId, TopicId};
pub use level::FEATURE_LEVEL;
pub use machine::{Applied, Change, Effect, Machine, MachineKind};
pub use message_id::MessageId;
pub use meta::{
    AUDIT_TOPIC, AccessChange, AccessCommand, AccessRejected, Attribution, AuditEvent, AuditLog, AuditNote,
    AuditedCommand, BalanceTolerance, CertificateCommand, ClusterMap, ClusterRejected, Destination, LocalReplica,
    MetaMachine, MetaRejected, MetaReply, Move, NewSubscription, NewTopic, NodeCommand, NodeInfo, PartitionState,
    Replica, ReplicaCommand, Retention, Revoked, Route, RouteCommand, Routes, Strategy, SubscriptionChange,
    SubscriptionInfo, SubscriptionRejected, TopicChange, TopicState, TopicUse, UnreachableNodes,
};
pub use names::{KeyName, NameError, SubscriptionName, TopicName};
pub use opaque::OpaqueIdError;
pub use partition::{
    AppendRejected, Appended, Deleted, DeletionRejected, IndexBlock, LogSegment, LogSegments, PartitionMachine,
    RetentionInputs,
};
pub use partitioner::{Partitioner, partition_for_key};
pub use policy::{DeadLetterPolicy, PolicyError, RetryPolicy};
pub use reason::{Executed, Reason, RetryAdvice};
pub use record::{DeliveryOptions, Record, RecordError};
pub use reply::Reply;
