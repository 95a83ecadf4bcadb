//! Idempotent producers. They pipeline batches, and resend those without a response.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};

use futures::future::join_all;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::produce_request::{PartitionProduceData, TopicProduceData};
use quorate_kafka_wire::messages::{InitProducerIdRequest, ProduceRequest, ProduceResponse};
use quorate_model::batch::kafka::{Compression, KafkaBatch, KafkaProducer, KafkaRecord};
use tokio::time::{Instant, sleep, timeout_at};

use super::link::{ATTEMPT_TIMEOUT, Link, Target, is_transient};
use super::{PARTITIONS, PLAIN, pause};
use crate::history::{Action, DeliveryOptions, Op, Phase};
use crate::workload::log::Load;
use crate::workload::{PUBLISH_DEADLINE, RunState, Stage, transactions};

/// Most batches in flight. Kafka allows five.
const IN_FLIGHT_MAX: usize = 3;

/// The producers' view of each partition.
#[derive(Default)]
pub(super) struct Progress {
    /// The offset after the last acknowledged record.
    pub(super) ends: [AtomicI64; PARTITIONS as usize],
    /// The number of producers whose last attempt has failed.
    pub(super) retrying: [AtomicU32; PARTITIONS as usize],
}

pub(super) async fn run(course: RunState, process: &'static str, load: Load, progress: Arc<Progress>) {
    let _work = course.begin_work(process);
    course.reached(Stage::Faults).await;
    let producer = |partition| Producer { link: Link::new(&course, process), partition, progress: &progress, sent: 0 };
    join_all((0..PARTITIONS).map(|partition| producer(partition).run(&load))).await;
}

/// A request with one batch. The batch is transactional if it has a `transactional_id`.
pub(super) fn request(
    topic: &str,
    partition: u32,
    transactional_id: Option<&str>,
    producer: KafkaProducer,
    values: &[String],
) -> ProduceRequest {
    let batch = KafkaBatch {
        compression: Compression::ALL[fastrand::usize(..Compression::ALL.len())],
        producer: Some(producer),
        is_transactional: transactional_id.is_some(),
        ..KafkaBatch::of(values.iter().map(|value| KafkaRecord::of(value.clone())))
    };
    let data = PartitionProduceData { index: partition.cast_signed(), records: Some(batch.encode().into()) };
    ProduceRequest {
        transactional_id: transactional_id.map(str::to_owned),
        acks: -1,
        timeout_ms: 2_000,
        topic_data: vec![TopicProduceData { name: topic.to_owned(), partition_data: vec![data] }],
    }
}

/// The offset of the batch of a [`request`].
pub(super) fn base_offset(response: &ProduceResponse) -> u64 {
    response.responses[0].partition_responses[0].base_offset.cast_unsigned()
}

/// The producer of one partition.
struct Producer<'a> {
    link: Link,
    partition: u32,
    progress: &'a Progress,
    /// Number of records so far.
    sent: u64,
}

/// A batch without an outcome.
struct Pending {
    request: ProduceRequest,
    sequence: i32,
    records: Vec<(Op, String)>,
}

impl Producer<'_> {
    async fn run(mut self, load: &Load) {
        let mut identity = None;
        while self.link.course.stage() <= Stage::Calm {
            let Some(next) = &mut identity else {
                identity = self.new_identity().await;
                continue;
            };
            let mut pending = Vec::from_iter((0..fastrand::usize(1..=IN_FLIGHT_MAX)).map(|_| self.batch(next)));
            let progress = self.progress;
            let index = self.partition as usize;
            let mut has_failed = false;
            let on_failure = || {
                if !std::mem::replace(&mut has_failed, true) {
                    progress.retrying[index].fetch_add(1, Ordering::Relaxed);
                }
            };
            let _ = timeout_at(Instant::now() + PUBLISH_DEADLINE, self.send(&mut pending, on_failure)).await;
            progress.retrying[index].fetch_sub(has_failed.into(), Ordering::Relaxed);
            // As in real clients, a batch that is given up ends the sequence.
            identity = identity.filter(|_| pending.is_empty());
            for (op, message) in pending.into_iter().flat_map(|batch| batch.records) {
                self.link.course.recorder().end(&op, Phase::Unknown, self.action(message, None));
            }
            sleep(2 * transactions::pause(&self.link.course, load)).await;
        }
    }

    async fn new_identity(&mut self) -> Option<KafkaProducer> {
        let to = self.link.any();
        let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
        match self.link.attempt(&to, 4, &request, ATTEMPT_TIMEOUT).await {
            Ok(it) => return Some(KafkaProducer { id: it.producer_id, epoch: it.producer_epoch, sequence: 0 }),
            Err(code) => self.link.check("InitProducerId", code, &[]),
        }
        pause(20..100).await;
        None
    }

    fn batch(&mut self, next: &mut KafkaProducer) -> Pending {
        let count = fastrand::u8(1..=3);
        let process = self.link.process;
        let values =
            Vec::from_iter((0..count).map(|it| format!("{process}-{}-{}", self.partition, self.sent + u64::from(it))));
        let request = request(PLAIN, self.partition, None, *next, &values);
        let sequence = next.sequence;
        next.sequence += i32::from(count);
        self.sent += u64::from(count);
        let invoke =
            |value: String| (self.link.course.recorder().invoke(process, self.action(value.clone(), None)), value);
        Pending { request, sequence, records: values.into_iter().map(invoke).collect() }
    }

    /// Sends the batches until all are acknowledged and removed from `pending`, or one is refused.
    async fn send(&mut self, pending: &mut Vec<Pending>, mut on_failure: impl FnMut()) {
        let to = Target::Leader(PLAIN, self.partition);
        while !pending.is_empty() {
            let requests = Vec::from_iter(pending.iter().map(|batch| batch.request.clone()));
            for outcome in self.link.pipeline(&to, 11, &requests, ATTEMPT_TIMEOUT).await {
                match outcome {
                    Ok(response) => self.acknowledge(pending.remove(0), base_offset(&response)),
                    Err(code) if is_transient(code) => {
                        on_failure();
                        pause(10..50).await;
                    }
                    Err(code) => {
                        // A new producer may begin at any sequence, so its first batch can be overtaken.
                        let overtaken = [ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER];
                        return self.link.check(
                            "Produce",
                            code,
                            if pending[0].sequence == 0 { &overtaken } else { &[] },
                        );
                    }
                }
            }
        }
    }

    fn acknowledge(&self, batch: Pending, base_offset: u64) {
        for (offset, (op, message)) in (base_offset..).zip(batch.records) {
            self.link.course.recorder().end(&op, Phase::Ok, self.action(message, Some(offset)));
            self.progress.ends[self.partition as usize].fetch_max(offset.cast_signed() + 1, Ordering::Relaxed);
        }
    }

    fn action(&self, message: String, offset: Option<u64>) -> Action {
        let partition = self.partition;
        let terms = DeliveryOptions::default();
        Action::Publish { message, partition, terms, offset, why: String::new() }
    }
}
