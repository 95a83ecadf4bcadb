//! The results of proposed commands. A reply is sent between nodes when its proposal was forwarded.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::ids::Offset;
use crate::limits::REPLY_BYTES_MAX;
use crate::meta::{MetaRejected, MetaReply};
use crate::partition::subscription::{SubscriptionChanged, SubscriptionRejected};
use crate::partition::{AppendRejected, Appended, Committed, DeletionRejected, TransactionRejected};

const VERSION: u8 = 2;

/// A state machine's result for one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The result of an append or an import.
    Partition(Result<Appended, AppendRejected>),
    /// The result of a metadata command.
    Meta(Result<MetaReply, MetaRejected>),
    /// The command was undecodable, meant for another kind of state machine, or sent to an importing partition. Nothing
    /// changed. Outside imports, this indicates a bug or an outdated version.
    Refused(String),
    /// The result of a retention command: the log start offset.
    LogStart(Offset),
    /// The result of a subscription command.
    Subscription(Result<SubscriptionChanged, SubscriptionRejected>),
    /// The result of a seek: the subscription's new start offset.
    Seeked(Offset),
    /// The result of [`PartitionCommand::Release`](crate::PartitionCommand::Release): the time up to which delayed
    /// messages are released.
    Released(u64),
    /// The result of a deletion: the number of newly deleted messages.
    Deleted(Result<u64, DeletionRejected>),
    /// The result of a transaction.
    Transacted(Result<Committed, TransactionRejected>),
    /// The result of a group commit: the offset of the first message that it appended to its own partition.
    GroupCommitted(Result<Offset, TransactionRejected>),
    /// The results of the commands in an entry of a coordinator, in their order.
    Coordinated(Vec<crate::coordinator::CoordinatorReply>),
    /// Whether a step of a rewrite, or a trim of settled messages, was accepted.
    CleanedUp(bool),
}

impl Reply {
    /// Encodes the reply for another node.
    pub fn encode(&self) -> Bytes {
        codec::encode(VERSION, self)
    }

    /// Reads a reply.
    pub fn decode(bytes: &Bytes) -> Result<Reply, CodecError> {
        codec::decode("reply", VERSION, REPLY_BYTES_MAX, bytes)
    }
}
