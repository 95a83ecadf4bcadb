//! Arbitrary batches of Kafka producers.

use bytes::Bytes;
use quorate_model::batch::kafka::{Compression, KafkaBatch, KafkaProducer, KafkaRecord, ProduceRules, accept};
use quorate_model::partition::KafkaAppend;
use quorate_model::{PartitionCommand, PartitionId, TopicId};

use super::generator::Generator;
use crate::mutations::mutate;

pub(super) fn append(g: &mut Generator) -> PartitionCommand {
    let transaction = g.one_in(2).then(|| g.value(""));
    let is_transactional = transaction.is_some() != g.one_in(8);
    let batch = if g.one_in(12) { g.batch() } else { batch(g, is_transactional) };
    PartitionCommand::AppendKafka(KafkaAppend {
        time_ms: g.value("time_ms"),
        scope: g.pick(&[0, 1]),
        transaction,
        batch,
    })
}

/// A batch of version 2, which is sometimes damaged.
pub(super) fn batch(g: &mut Generator, is_transactional: bool) -> Bytes {
    let producer = (is_transactional || g.one_in(2)).then(|| KafkaProducer {
        id: g.pick(&[0, 1, 2, i64::MAX]),
        epoch: g.pick(&[0, 0, 1, i16::MAX]),
        sequence: g.pick(&[0, 0, 1, 2, i32::MAX]),
    });
    let count = g.pick(&[1, 2]);
    let compression = g.pick(&Compression::ALL);
    let record = |_| KafkaRecord {
        timestamp_ms: g.pick(&[-1, 0, 3, i64::MIN, i64::MAX]),
        key: g.pick(&[None, Some(&b""[..]), Some(&b"a"[..]), Some(&b"\xff"[..])]).map(Bytes::from_static),
        value: g.one_in(2).then(|| "data".into()),
        headers: Vec::new(),
    };
    let batch = KafkaBatch { producer, is_transactional, compression, ..KafkaBatch::of((0..count).map(record)) };
    let batch = accept(&batch.encode(), PartitionId::new(TopicId::new(1), 0), &ProduceRules::default()).unwrap().batch;
    if g.one_in(6) { mutate(batch.bytes(), g.numbers()) } else { batch.bytes().clone() }
}
