//! The coordinator's side of Kafka transactions (docs/design/kafka-logs.md): transactional ids, and offsets that are
//! committed in a transaction.
//!
//! ```text
//!            Join               End, TimeOut or Init            Finished
//!   Empty ─────────▶ Ongoing ─────────────────────────▶ Ending ──────────▶ Ended
//!                       ▲           the decision                             │
//!                       └────────────────────────────────────────────────────┘ Join
//! ```
//!
//! While a transaction is ending, the leader sends its [`TransactionEnd`] to each of its partitions.

mod ids;
mod state;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use self::ids::{IDLE_EVICTION_MS, IDS_MAX, PARTITIONS_MAX, TransactionalIds};
pub use self::state::{Decision, EPOCH_MAX, Phase, TransactionalId};
use super::{At, Coordinator, GroupRejected, OffsetCommit};
use crate::ids::PartitionId;
use crate::partition::AppendRejected;
use crate::partition::kafka_transactions::{InTransaction, Producer, TransactionEnd};

/// Maximum length of a transactional id, in bytes.
pub const ID_BYTES_MAX: usize = 512;
/// A transactional id is forgotten after this time without a transaction.
pub const EXPIRY_MS: u64 = 7 * 24 * 3_600_000;

/// An upper estimate of an encoded partition id.
const PARTITION_BYTES: usize = 14;

/// A change of a coordinator's transactions. `fresh` is a random producer id, which is used if a new one is needed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionCommand {
    /// Start a new instance of a producer, and fence the earlier instances. If a transaction is ongoing, it is aborted,
    /// and the command is refused with [`Refusal::Concurrent`] until all partitions have that abort.
    Init {
        /// The transactional id.
        id: String,
        /// The timeout of the producer's transactions.
        timeout_ms: u32,
        /// The producer that asks, if it is already running and only wants a new epoch.
        expected: Option<Producer>,
        /// An unused producer id.
        fresh: u64,
    },
    /// Confirm that partitions belong to the producer's ongoing transaction.
    Join {
        /// The transactional id.
        id: String,
        /// The instance that asks.
        producer: Producer,
        /// The partitions.
        partitions: Vec<PartitionId>,
        /// Whether to add the partitions, and to begin a transaction if there is none.
        adds: bool,
    },
    /// Commit or abort.
    End {
        /// The transactional id.
        id: String,
        /// The instance that asks.
        producer: Producer,
        /// Whether to commit.
        commit: bool,
        /// If set, the end also raises the producer's epoch (KIP-890). The value is an unused producer id, which is
        /// needed after the last epoch.
        fresh: Option<u64>,
    },
    /// Abort a transaction that has outlived its timeout, if it is still ongoing.
    TimeOut {
        /// The transactional id.
        id: String,
        /// The transaction.
        serial: u64,
        /// An unused producer id.
        fresh: u64,
    },
    /// Record that all partitions have the end of a transaction.
    Finished {
        /// The transactional id.
        id: String,
        /// The transaction.
        serial: u64,
    },
    /// Ask whether a partition will get the end of a transaction. Changes nothing.
    WillEnd {
        /// The transactional id.
        id: String,
        /// The transaction's producer id.
        producer: u64,
        /// The transaction.
        serial: u64,
        /// The partition that asks.
        partition: PartitionId,
    },
    /// Forget the ids that have been idle for [`EXPIRY_MS`].
    Expire,
    /// At a group's coordinator: add pending offsets to a transaction.
    CommitOffsets {
        /// The instance that asks.
        producer: Producer,
        /// The transaction, as its own coordinator has confirmed it in reply to [`TransactionCommand::Join`].
        transaction: InTransaction,
        /// The offsets.
        commit: OffsetCommit,
    },
    /// At a group's coordinator: commit or drop the pending offsets of a transaction.
    EndOffsets(TransactionEnd),
    /// As [`TransactionCommand::Init`], with another limit than [`IDS_MAX`]. Needs feature level 4.
    #[allow(missing_docs, reason = "`Init` describes the fields")]
    InitWithLimit { id: String, timeout_ms: u32, expected: Option<Producer>, fresh: u64, ids_max: u32 },
}

/// The result of a [`TransactionCommand`].
pub type TransactionReply = Result<Outcome, Refusal>;

/// The result of a successful [`TransactionCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command has no result.
    Done,
    /// The producer id and epoch to use from now on.
    Producer(Producer),
    /// The partitions belong to this transaction.
    Joined(InTransaction),
    /// The answer to [`TransactionCommand::WillEnd`].
    WillEnd(bool),
}

/// Why a [`TransactionCommand`] was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The transactional id is unknown, or has another producer id.
    #[error("the transactional id has expired, or belongs to another producer id")]
    UnknownProducer,
    /// The producer's epoch isn't the current one.
    #[error("the transaction has timed out, or a newer producer uses the transactional id")]
    Fenced,
    /// The last transaction is still ending.
    #[error("the previous transaction has not reached all its partitions yet")]
    Concurrent,
    /// The request doesn't fit the transaction's phase, or names a partition that wasn't added.
    #[error("there is no such transaction, or the partition was not added to it")]
    InvalidState,
    /// The coordinator has reached a limit.
    #[error("the coordinator is at kafka.max_transactional_ids, or its transactions have {PARTITIONS_MAX} partitions")]
    Full,
    /// The partition that coordinates the consumer group refuses the transaction, for example because it has already
    /// ended.
    #[error(transparent)]
    Partition(AppendRejected),
    /// The group refuses the offsets.
    #[error(transparent)]
    Group(GroupRejected),
}

impl TransactionCommand {
    /// About the size of the encoded command.
    pub fn bytes(&self) -> usize {
        const FIXED_BYTES: usize = 48;
        FIXED_BYTES
            + match self {
                Self::Join { id, partitions, .. } => id.len() + partitions.len() * PARTITION_BYTES,
                Self::Init { id, .. }
                | Self::InitWithLimit { id, .. }
                | Self::End { id, .. }
                | Self::TimeOut { id, .. }
                | Self::Finished { id, .. }
                | Self::WillEnd { id, .. } => id.len(),
                Self::CommitOffsets { transaction, commit, .. } => transaction.id.len() + commit.bytes(),
                Self::Expire | Self::EndOffsets(_) => 0,
            }
    }
}

impl Coordinator {
    pub(super) fn apply_transaction(&mut self, at: At, command: TransactionCommand) -> TransactionReply {
        use TransactionCommand as C;
        let ids = &mut self.transactions;
        let time_ms = at.time_ms;

        match command {
            C::Init { id, timeout_ms, expected, fresh } => {
                return ids.init(&id, timeout_ms, expected, fresh, time_ms, IDS_MAX).map(Outcome::Producer);
            }
            C::InitWithLimit { id, timeout_ms, expected, fresh, ids_max } => {
                return ids.init(&id, timeout_ms, expected, fresh, time_ms, ids_max as usize).map(Outcome::Producer);
            }
            C::Join { id, producer, partitions, adds } => {
                return ids.join(id, producer, &partitions, adds, time_ms).map(Outcome::Joined);
            }
            C::End { id, producer, commit, fresh } => {
                return ids.change(&id, |it| it.end(producer, commit, fresh, time_ms))?.map(Outcome::Producer);
            }
            C::WillEnd { id, producer, serial, partition } => {
                return Ok(Outcome::WillEnd(ids.get(&id).is_some_and(|it| it.will_end(producer, serial, partition))));
            }
            C::TimeOut { id, serial, fresh } => ids.change(&id, |it| it.time_out(serial, fresh, time_ms))?,
            C::Finished { id, serial } => ids.change(&id, |it| it.finish(serial, time_ms))?,
            C::Expire => ids.expire(time_ms),
            C::CommitOffsets { producer, transaction, commit } => {
                ids.with_offsets.check(producer, &transaction, None).map_err(Refusal::Partition)?;
                if ids.with_offsets.begin(producer, &transaction, time_ms).is_some() {
                    self.end_pending(at, producer.id, false);
                }
                self.commit_pending(at, producer.id, commit).map_err(Refusal::Group)?;
            }
            C::EndOffsets(end) => {
                if let Some((_, commit)) = ids.with_offsets.end(end) {
                    self.end_pending(at, end.producer.id, commit);
                }
            }
        }
        Ok(Outcome::Done)
    }
}
