//! The broker's data model: commands and the two replicated state machines.
//!
//! Everything here is a synchronous function on plain data. The crate performs no IO, reads no clock, draws no random
//! number and never depends on the iteration order of a hash map. So all replicas that apply the same commands reach
//! the same state, byte for byte. The leader puts the time into the command, and side effects are returned as values.
//!
//! The types that clients need too, such as ids, records and batches, are in `quorate-types`, and re-exported here.
//! Storage keys belong in `quorate-storage`, Raft in `quorate-consensus`, and wire types in `quorate-proto`.
//!
//! | module | what it holds |
//! |---|---|
//! | [`access`] | access control: API keys, roles and grants |
//! | [`provenance`] | the attributes of a dead letter |
//! | [`policy`] | retries and dead letters |
//! | [`controls`] | pausing, circuit breakers and push |
//! | [`pubsub_names`] | the Pub/Sub project and id in a local name |
//! | [`codec`] | the encoding of commands, replies and checkpoints |
//! | [`level`] | feature levels: which commands a cluster may write |
//! | `legacy` | the old feature levels that the replay of the metadata depends on |
//! | [`command`], [`reply`] | Raft proposals and their results |
//! | [`machine`] | the replicated state machine: a partition or the metadata |
//! | [`partition`] | appends, idempotent producers, the offset index, subscriptions and their deliveries |
//! | [`meta`] | nodes, topics, subscriptions, placement on a hash ring, the cluster map |
//! | [`coordinator`] | Kafka's consumer groups, committed offsets and transactional ids |
//! | [`inventory`] | all replicated state, and which copies have it |
//! | [`invariant`] | the result of the checks that tests run after each step |
//! | [`diagnosis`] | the rules that find causes of problems in status and metrics |
//! | [`forecast`] | when a backlog is gone or loses messages, and when a disk is full |
//! | [`size`] | sizes with units, in flags and settings |

pub mod access;
pub mod codec;
pub mod command;
pub mod controls;
pub mod coordinator;
pub mod diagnosis;
pub mod forecast;
pub mod invariant;
pub mod inventory;
mod legacy;
pub mod level;
pub mod machine;
pub mod meta;
pub mod partition;
pub mod policy;
pub mod provenance;
pub mod pubsub_names;
pub mod reply;
pub mod size;

use quorate_types::opaque;
#[cfg(feature = "sagas")]
pub use quorate_types::saga;
pub use quorate_types::{
    ack_id, batch, blob, bus, ids, limits, message_id, names, partitioner, pem, period, reason, record, sabotage, text,
};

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
    MapSupplement, MetaMachine, MetaRejected, MetaReply, Move, NewSubscription, NewTopic, NodeCommand, NodeInfo,
    PartitionState, Replica, ReplicaCommand, Retention, Revoked, Route, RouteCommand, Routes, Strategy,
    SubscriptionChange, SubscriptionInfo, SubscriptionRejected, TopicChange, TopicSettings, TopicSettingsChange,
    TopicState, TopicUse, UnreachableNodes,
};
pub use names::{KeyName, NameError, ScheduleName, SubscriptionName, TopicName};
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
