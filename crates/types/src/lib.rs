//! The types that clients and nodes share: ids, names, limits, records, batches and error reasons.
//!
//! The crate performs no IO, reads no clock and draws no random number. Commands and state machines belong in
//! `quorate-model`, which the SDK doesn't compile.
//!
//! | module | what it holds |
//! |---|---|
//! | [`ids`] | id types for nodes, replicas, groups, topics and subscriptions; offsets |
//! | [`names`] | names of topics and subscriptions, validated once, at the edge |
//! | [`limits`] | all limits, by name |
//! | [`record`] | one message as stored in the log |
//! | [`batch`] | the record batch: stored, replicated and delivered as the same bytes |
//! | [`partitioner`] | ordering key → partition |
//! | [`pem`] | tolerant reading of PEM files |
//! | [`message_id`] | the opaque id from which the broker finds a message again |
//! | [`ack_id`] | the opaque id of one delivery |
//! | `saga` | with the feature `sagas`: the stored state of a saga, and its transitions |
//! | [`reason`] | the one table of errors that a caller can see |
//! | [`sabotage`] | injected bugs that the tests must catch |
//! | [`blob`] | the attributes that name a blob |
//! | [`bus`] | the topics of a bus |
//! | [`forecast`] | forecasts, and the accuracy of reported figures |
//! | [`opaque`] | the text form of opaque ids |
//! | [`period`] | durations and times as text |
//! | [`position`] | priority lanes, and a message's position in one |
//! | [`text`] | the content of text files, hexadecimal digits and Base64 |
//! | [`transaction`] | the partition and key of a transaction; the versions of streams |

mod access_mode;
pub mod ack_id;
pub mod batch;
pub mod blob;
pub mod bus;
pub mod forecast;
pub mod ids;
pub mod limits;
pub mod message_id;
pub mod names;
pub mod opaque;
pub mod partitioner;
pub mod pem;
pub mod period;
pub mod position;
pub mod reason;
pub mod record;
pub mod sabotage;
#[cfg(feature = "sagas")]
pub mod saga;
pub mod text;
pub mod transaction;
mod varint;

pub use access_mode::AccessMode;
pub use ack_id::AckId;
pub use batch::{BatchError, BatchHeader, Codec, CodecChoice, ProducerStamp, RecordBatch, RecordBatchBuilder};
pub use ids::{ClusterId, GroupId, NodeId, Offset, PartitionId, ProducerId, ReplicaId, SubscriptionId, TopicId};
pub use message_id::MessageId;
pub use names::{KeyName, NameError, SubscriptionName, TopicName};
pub use opaque::OpaqueIdError;
pub use partitioner::{Partitioner, partition_for_key};
pub use reason::{Executed, Reason, RetryAdvice};
pub use record::{DeliveryOptions, Record, RecordError};
