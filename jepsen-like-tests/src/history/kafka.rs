//! The operations of Kafka's clients. Plain records use the actions `Publish` and `Read` of all workloads.

use serde::{Deserialize, Serialize};

use super::Seen;

/// An operation of a Kafka client, with its arguments and results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "operation", rename_all = "snake_case")]
pub enum KafkaAction {
    /// A transaction: `ok` if it is committed, `fail` if it isn't and never will be.
    Transaction {
        /// The transactional id.
        id: String,
        /// Counts the id's transactions, from 1. The transaction commits it as an offset. Its records have the values
        /// `ID/NUMBER/…`.
        number: i64,
        /// The acknowledged records. A commit is sent only if there are no others.
        records: Vec<Seen>,
    },
    /// Reads the offset that the transactions of an id have committed, after all of them have ended.
    TransactionOffset {
        /// The transactional id.
        id: String,
        /// The number of its last transaction.
        last: i64,
        /// The offset; -1 if there is none.
        offset: i64,
    },
    /// The records of transactions that a `read_committed` reader saw, from the beginning.
    ReadCommitted {
        /// Whether it read to the end, after all transactions had ended.
        is_final: bool,
        /// The records, in order of arrival.
        seen: Vec<Seen>,
    },
    /// In the end: a transaction is still open long after its timeout.
    Hanging {
        /// The partition.
        partition: u32,
        /// Its stable offset.
        offset: i64,
    },
    /// A member has joined a generation of the group.
    Joined {
        /// The generation.
        generation: i32,
    },
    /// A member commits an offset, in one attempt.
    CommitOffset {
        /// The member's generation.
        generation: i32,
        /// The partition.
        partition: u32,
        /// The offset's metadata. Unique in the history.
        note: String,
    },
    /// Reads the group's offset in a partition.
    FetchOffset {
        /// The partition.
        partition: u32,
        /// The offset's metadata; empty if there is no offset. Known after `ok`.
        note: String,
    },
    /// An error on which a real client gives up, or resets its position.
    FatalError {
        /// The request, and the error's name.
        what: String,
    },
}

impl KafkaAction {
    /// The name in a run's report.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Transaction { .. } => "transaction",
            Self::TransactionOffset { .. } | Self::FetchOffset { .. } => "read of an offset",
            Self::ReadCommitted { .. } => "read of transactions",
            Self::Hanging { .. } => "hanging transaction",
            Self::Joined { .. } => "join",
            Self::CommitOffset { .. } => "commit of an offset",
            Self::FatalError { .. } => "fatal error",
        }
    }
}

impl From<KafkaAction> for super::Action {
    fn from(kafka: KafkaAction) -> Self {
        Self::Kafka { kafka }
    }
}
