//! Errors of appends. A rejected append takes no offsets.

use serde::{Deserialize, Serialize};

use super::kafka_transactions::{OPEN_MAX, OPEN_RANGES_MAX};
use crate::batch::BatchError;
use crate::ids::{Offset, ProducerId};
use crate::reason::Reason;

/// Why an append was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AppendRejected {
    /// A newer instance of the producer has taken over.
    #[error("producer {producer} has epoch {current}, the batch has epoch {presented}")]
    Fenced {
        /// The producer.
        producer: ProducerId,
        /// The epoch that the partition has seen.
        current: u32,
        /// The epoch of the batch.
        presented: u32,
    },
    /// The partition doesn't know the producer, and the batch isn't the producer's first.
    #[error("producer {producer} is not known here, the batch has sequence {sequence} and not 0")]
    UnknownProducer {
        /// The producer.
        producer: ProducerId,
        /// First sequence of the batch.
        sequence: u64,
    },
    /// Records between the last append and this batch are missing.
    #[error("producer {producer} should continue at sequence {expected}, the batch has {actual}")]
    SequenceGap {
        /// The producer.
        producer: ProducerId,
        /// The sequence that comes next.
        expected: u64,
        /// First sequence of the batch.
        actual: u64,
    },
    /// The batch was appended so long ago that its offset is no longer remembered.
    #[error("producer {producer} sent sequence {actual} again, remembered are those from {oldest} on")]
    SequenceTooOld {
        /// The producer.
        producer: ProducerId,
        /// The oldest sequence that is remembered.
        oldest: u64,
        /// First sequence of the batch.
        actual: u64,
    },
    /// The sequence was used before, for other records.
    #[error("producer {producer} used sequence {sequence} before, for other records")]
    SequenceConflict {
        /// The producer.
        producer: ProducerId,
        /// First sequence of the batch.
        sequence: u64,
    },
    /// The batch can't be decoded. Validation at ingress normally rejects such a batch earlier.
    #[error(transparent)]
    Malformed(BatchError),
    /// There are no offsets left.
    #[error("the partition is at offset {next_offset} and cannot take the batch")]
    OffsetsExhausted {
        /// The offset that the next record would get.
        next_offset: Offset,
    },
    /// The partition is being imported, and isn't open to clients yet.
    #[error("the partition is a mirror, or is being restored")]
    Importing,
    /// The partition serves clients, and so takes no imports.
    #[error("the partition was opened to clients, and takes no more imports")]
    NotImporting,
    /// The import would leave a gap in the offsets.
    #[error("the log ends at offset {next_offset}, and the import needs it to reach {offset}")]
    ImportGap {
        /// The offset that the next record would get.
        next_offset: Offset,
        /// The offset of the import.
        offset: Offset,
    },
    /// The batch's Kafka transaction has ended since the leader confirmed it. A retry gets the coordinator's answer.
    #[error("the transaction of producer {producer} has ended")]
    TransactionEnded {
        /// The producer.
        producer: ProducerId,
    },
    /// The open Kafka transactions have reached a limit.
    #[error("the partition has {OPEN_MAX} open transactions, or their records form {OPEN_RANGES_MAX} separate ranges")]
    TransactionsFull,
    /// The batch belongs to a Kafka transaction that the partition can't take.
    #[error("a transactional batch needs a transactional id, and a topic that is not keyed")]
    NotTransactional,
}

impl AppendRejected {
    /// The [`Reason`] that callers see for this error.
    pub fn reason(&self) -> Reason {
        match self {
            AppendRejected::Fenced { .. } => Reason::ProducerFenced,
            AppendRejected::UnknownProducer { .. } => Reason::UnknownProducer,
            AppendRejected::SequenceGap { .. } => Reason::SequenceGap,
            AppendRejected::SequenceTooOld { .. } => Reason::SequenceTooOld,
            AppendRejected::SequenceConflict { .. } => Reason::SequenceConflict,
            AppendRejected::Malformed(error) => error.reason(),
            AppendRejected::OffsetsExhausted { .. } => Reason::Internal,
            AppendRejected::Importing => Reason::TopicImporting,
            AppendRejected::NotImporting | AppendRejected::ImportGap { .. } => Reason::ImportRefused,
            AppendRejected::TransactionEnded { .. } | AppendRejected::TransactionsFull => Reason::Overloaded,
            AppendRejected::NotTransactional => Reason::InvalidArgument,
        }
    }

    /// Machine-readable error details.
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        match self {
            AppendRejected::Fenced { producer, current, presented } => vec![
                ("producer", producer.to_string()),
                ("current_epoch", current.to_string()),
                ("epoch", presented.to_string()),
            ],
            AppendRejected::UnknownProducer { producer, sequence }
            | AppendRejected::SequenceConflict { producer, sequence } => {
                vec![("producer", producer.to_string()), ("sequence", sequence.to_string())]
            }
            AppendRejected::SequenceGap { producer, expected, actual } => vec![
                ("producer", producer.to_string()),
                ("expected_sequence", expected.to_string()),
                ("sequence", actual.to_string()),
            ],
            AppendRejected::SequenceTooOld { producer, oldest, actual } => vec![
                ("producer", producer.to_string()),
                ("oldest_sequence", oldest.to_string()),
                ("sequence", actual.to_string()),
            ],
            AppendRejected::Malformed(error) => error.metadata(),
            AppendRejected::TransactionEnded { producer } => vec![("producer", producer.to_string())],
            AppendRejected::Importing
            | AppendRejected::NotImporting
            | AppendRejected::TransactionsFull
            | AppendRejected::NotTransactional => Vec::new(),
            AppendRejected::ImportGap { next_offset, .. } | AppendRejected::OffsetsExhausted { next_offset } => {
                vec![("next_offset", next_offset.to_string())]
            }
        }
    }
}
