//! Kafka transactions in a partition that they write to (docs/design/kafka-logs.md).
//!
//! Their batches are appended at once. Readers stop at the *stable offset*, the first offset of the oldest open
//! transaction, until the coordinator's [`TransactionEnd`] arrives. The end takes no offset.
//!
//! ```text
//! offset    0   1   2   3   4   5   6
//! record    n   A   A   B   n   C   n        n: no transaction; A was aborted, B is open, C was committed
//!               └───┘   ▲ stable offset
//!              aborted
//! ```
//!
//! The state machine keeps only the offsets of open transactions. Aborted offsets are rows in storage, and [`Aborted`]
//! in memory.

mod aborted;
mod open;
pub mod placeholder;

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};

pub use self::aborted::{Aborted, AbortedRange};
pub use self::open::{ENDED_MAX, KafkaTransactions, OPEN_MAX, OPEN_RANGES_MAX, OpenTransaction};
use super::kafka_append::Appending;
use super::{AppendRejected, PartitionMachine};
use crate::ids::{Offset, ProducerId};
use crate::machine::{Applied, Change};

/// One instance of a transactional producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Producer {
    /// The producer id, which the coordinator has chosen.
    pub id: u64,
    /// A higher epoch fences all lower ones.
    pub epoch: i16,
}

/// The coordinator's confirmation that a write belongs to a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InTransaction {
    /// The transactional id, which determines the coordinator.
    pub id: String,
    /// The transaction's serial number. A coordinator numbers its transactions in the order in which they begin.
    pub serial: u64,
    /// The coordinator aborts the transaction after this time.
    pub timeout_ms: u32,
}

/// The outcome of a transaction, as each of its partitions receives it. It may arrive several times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionEnd {
    /// The transaction's producer id, with the lowest epoch that may write from now on.
    pub producer: Producer,
    /// The transaction's serial number.
    pub serial: u64,
    /// Whether the transaction was committed.
    pub commit: bool,
}

impl PartitionMachine {
    /// The Kafka transactions that write to this partition.
    pub fn kafka_transactions(&self) -> &KafkaTransactions {
        &self.parts.kafka_transactions
    }

    /// The offset below which no transaction is open. Only `read_uncommitted` consumers read beyond it.
    pub fn stable_offset(&self) -> Offset {
        self.kafka_transactions().first_offset().map_or(self.next_offset, |first| first.max(self.log_start()))
    }

    /// Whether storage can have rows of aborted offsets for this state.
    pub fn may_have_aborted(&self) -> bool {
        self.kafka_transactions().is_used() || self.is_importing() || self.is_imported()
    }

    /// Checks that a new batch may join its transaction. Changes nothing.
    pub(super) fn check_kafka_transaction(&self, appending: &Appending<'_>) -> Result<(), AppendRejected> {
        match appending.transaction {
            None if !appending.is_transactional => Ok(()),
            // A keyed topic takes no transactions, because its stream index would show the records before their commit.
            Some(transaction) if !self.partition.topic.is_keyed() => {
                self.kafka_transactions().check(producer_of(appending), transaction, Some(self.append_offset()))
            }
            _ => Err(AppendRejected::NotTransactional),
        }
    }

    /// Adds an appended batch to its transaction.
    pub(super) fn note_kafka_transaction(&mut self, appending: &Appending<'_>, offsets: Range<Offset>) -> Vec<Change> {
        let Some(transaction) = appending.transaction else { return Vec::new() };
        let producer = producer_of(appending);
        let transactions = &mut self.parts.kafka_transactions;
        let replaced = transactions.begin(producer, transaction, appending.time_ms);
        transactions.add(producer.id, appending.tracked, appending.producer.sequence, offsets, appending.time_ms);
        replaced.and_then(|replaced| self.abort(replaced)).into_iter().collect()
    }

    /// The producers with an open transaction. Their sequence numbers must not be evicted or expired.
    pub(super) fn producers_in_transaction(&self) -> BTreeSet<ProducerId> {
        self.kafka_transactions().open().map(|(_, open)| open.tracked).collect()
    }

    pub(super) fn end_kafka_transaction(&mut self, index: u64, end: TransactionEnd) -> Applied {
        let mut changes = self.skip(index);
        if let Some((open, false)) = self.parts.kafka_transactions.end(end) {
            changes.extend(self.abort(open));
        }
        self.log_start_reply(changes)
    }

    fn abort(&self, open: OpenTransaction) -> Option<Change> {
        let kept = open.offsets.into_iter().filter(|offsets| offsets.end > self.log_start());
        let ranges: Vec<_> = kept.map(|offsets| AbortedRange { offsets, is_placeholder: false }).collect();
        (!ranges.is_empty()).then_some(Change::Aborted(ranges))
    }
}

fn producer_of(appending: &Appending<'_>) -> Producer {
    Producer { id: appending.producer.id.cast_unsigned(), epoch: appending.producer.epoch }
}
