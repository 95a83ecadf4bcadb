//! Appends the batch of a Kafka producer.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::kafka_transactions::InTransaction;
use super::producers::{SequenceCheck, Source};
use super::{AppendRejected, Appended, PartitionMachine, to_index};
use crate::batch::kafka::KafkaProducer;
use crate::batch::{BatchError, FORMAT_VERSION, ProducerStamp, RecordBatch};
use crate::codec::{self, CodecError};
use crate::ids::ProducerId;
use crate::level::Tag;
use crate::limits::STORED_BATCH_BYTES_MAX;
use crate::machine::{Applied, Change, Effect};
use crate::reply::Reply;

const WHAT: &str = "Kafka append";
/// Bytes of the tag, the time and the scope.
const PREFIX_BYTES: usize = 17;
const TRANSACTION_VERSION: u8 = 1;

/// The batch of a Kafka producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KafkaAppend {
    /// The leader's wall clock when it proposed the command.
    pub time_ms: u64,
    /// As in [`PartitionCommand::AppendScoped`](crate::PartitionCommand::AppendScoped).
    pub scope: u64,
    /// The transaction of a transactional batch.
    pub transaction: Option<InTransaction>,
    /// A record batch of version 2, already validated by the node that received it.
    pub batch: Bytes,
}

/// A batch with a producer id, as the partition's transactions see it.
pub(super) struct Appending<'a> {
    pub(super) time_ms: u64,
    pub(super) producer: KafkaProducer,
    /// The producer's key in the table of producers.
    pub(super) tracked: ProducerId,
    pub(super) is_transactional: bool,
    pub(super) transaction: Option<&'a InTransaction>,
}

impl KafkaAppend {
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        let transaction = self.transaction.as_ref().map(|transaction| codec::encode(TRANSACTION_VERSION, transaction));
        out.reserve(PREFIX_BYTES + transaction.as_ref().map_or(0, |it| 2 + it.len()) + self.batch.len());
        out.put_u8(if transaction.is_some() { Tag::AppendKafkaInTransaction } else { Tag::AppendKafka } as u8);
        out.put_u64_le(self.time_ms);
        out.put_u64_le(self.scope);
        if let Some(transaction) = transaction {
            out.put_u16_le(u16::try_from(transaction.len()).unwrap_or(u16::MAX));
            out.put_slice(&transaction);
        }
        out.put_slice(&self.batch);
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let mut batch = bytes.clone();
        let mut take = |length: usize| {
            let need = bytes.len() - batch.len() + length;
            let truncated = CodecError::Truncated { what: WHAT, need, have: bytes.len() };
            (length <= batch.len()).then(|| batch.split_to(length)).ok_or(truncated)
        };
        let mut prefix = take(PREFIX_BYTES)?;
        let tag = prefix.get_u8();
        let time_ms = prefix.get_u64_le();
        let scope = prefix.get_u64_le();
        let mut transaction = None;
        if tag == Tag::AppendKafkaInTransaction as u8 {
            let length = usize::from(take(2)?.get_u16_le());
            transaction = Some(codec::decode(WHAT, TRANSACTION_VERSION, length, &take(length)?)?);
        }
        if batch.len() > STORED_BATCH_BYTES_MAX {
            return Err(CodecError::TooLarge { what: WHAT, bytes: batch.len(), limit: STORED_BATCH_BYTES_MAX });
        }
        Ok(Self { time_ms, scope, transaction, batch })
    }
}

impl PartitionMachine {
    /// The epoch of a Kafka producer and the sequence of its last record, if the partition remembers the producer.
    pub fn kafka_producer(&self, scope: u64, id: i64) -> Option<(i16, i32)> {
        let key = Source::Kafka { scope }.key(ProducerId::new(id.unsigned_abs()));
        let (epoch, sequence) = self.producers.last_kafka_sequence(key)?;
        Some((epoch.try_into().ok()?, sequence.try_into().ok()?))
    }

    pub(super) fn apply_kafka_append(&mut self, index: u64, append: KafkaAppend) -> Applied {
        let (outcome, changes) = match self.append_kafka(index, append) {
            Ok((appended, changes)) => (Ok(appended), changes),
            Err(rejected) => (Err(rejected), self.skip(index)),
        };
        let is_new = outcome.as_ref().is_ok_and(|appended| !appended.duplicate);
        let effects = Vec::from_iter(is_new.then_some(Effect::RecordsAvailable { end: self.next_offset }));
        Applied { reply: Reply::Partition(outcome), changes, effects }
    }

    /// Appends a Kafka batch, or recognises it as a retry. Changes nothing if it fails.
    fn append_kafka(&mut self, index: u64, append: KafkaAppend) -> Result<(Appended, Vec<Change>), AppendRejected> {
        let KafkaAppend { time_ms, scope, transaction, batch } = append;
        let batch = RecordBatch::trusted(batch).map_err(AppendRejected::Malformed)?;
        let is_native = AppendRejected::Malformed(BatchError::Version { actual: FORMAT_VERSION });
        let kafka = batch.kafka_header().ok_or(is_native)?;
        let count = batch.header().count;
        self.check_offsets_left(count)?;
        let source = Source::Kafka { scope };
        let appending = kafka.producer.map(|producer| Appending {
            time_ms,
            producer,
            tracked: source.key(stamp_of(producer).id),
            is_transactional: kafka.is_transactional,
            transaction: transaction.as_ref(),
        });
        if let Some(appending) = &appending {
            let check = self.producers.check_kafka_sequence(stamp_of(appending.producer), scope, count)?;
            if let SequenceCheck::Duplicate { base_offset } = check {
                return Ok((Appended { base_offset, count, duplicate: true }, self.skip(index)));
            }
            self.check_kafka_transaction(appending)?;
        }
        let records = to_index(&batch, self.partition.topic.is_keyed())?;
        let (appended, mut changes) = self.append(index, time_ms, &batch, &records);
        if let Some(appending) = &appending {
            changes.extend(self.note_kafka_transaction(appending, appended.base_offset..self.next_offset));
            self.remember_producer(stamp_of(appending.producer), source, count, 0, appended.base_offset, index);
        }
        Ok((appended, changes))
    }
}

/// Converts a Kafka producer's id, epoch and sequence to a native stamp. They aren't negative in a batch that has
/// passed validation.
fn stamp_of(KafkaProducer { id, epoch, sequence }: KafkaProducer) -> ProducerStamp {
    ProducerStamp {
        id: ProducerId::new(id.unsigned_abs()),
        epoch: epoch.unsigned_abs().into(),
        base_sequence: sequence.unsigned_abs().into(),
    }
}
