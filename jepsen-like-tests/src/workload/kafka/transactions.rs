//! Transactional producers. A transaction writes to both partitions and commits an offset. It is then committed,
//! aborted, fenced by the producer's next instance, or left to time out. Aborts and fences race with further batches.

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use quorate_kafka_wire::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use quorate_kafka_wire::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest, TxnOffsetCommitRequest,
};
use quorate_model::batch::kafka::KafkaProducer;
use tokio::time::sleep;

use super::link::{Link, Target};
use super::{ORDERS, PARTITIONS, PLAIN, group, pause, producer};
use crate::history::{KafkaAction, Phase, Seen};
use crate::workload::log::Load;
use crate::workload::{RunState, Stage, transactions};

const TIMEOUT_MS: i32 = 3_000;

/// The errors of a producer whose transaction the coordinator has ended.
const FENCED: [ErrorCode; 3] =
    [ErrorCode::PRODUCER_FENCED, ErrorCode::INVALID_PRODUCER_EPOCH, ErrorCode::INVALID_TXN_STATE];

/// The version of the transaction protocol.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// The producer announces its partitions, and keeps its epoch. A delayed request could join its next transaction,
    /// so it takes a new epoch after every request with an unknown outcome.
    Classic,
    /// KIP-890.
    EpochPerTransaction,
}

/// One epoch of a transactional id.
#[derive(Clone)]
struct Instance {
    id: String,
    protocol: Protocol,
    producer_id: i64,
    epoch: i16,
    sequences: [i32; PARTITIONS as usize],
}

pub(super) async fn run(course: RunState, process: &'static str, protocol: Protocol, load: Load) {
    let _work = course.begin_work(process);
    course.reached(Stage::Faults).await;
    let mut link = Link::new(&course, process);
    let mut racing = Link::new(&course, process);
    let mut current = None;
    let mut number = 0;
    // A producer that can't commit after the faults fails the run.
    let mut has_recovered = false;

    while course.stage() <= Stage::Calm || !has_recovered {
        sleep(transactions::pause(&course, &load)).await;
        let Some(mut instance) = current.take() else {
            current = Instance::init(&mut link, process, protocol).await.ok();
            // A new epoch begins only after the last transaction has ended.
            if current.is_some()
                && let Ok((offset, _)) = group::committed(&mut link, process, 0).await
            {
                let action = KafkaAction::TransactionOffset { id: process.to_owned(), last: number, offset };
                course.recorder().remark(process, action.into());
            }
            continue;
        };

        number += 1;
        let action = |records| KafkaAction::Transaction { id: process.to_owned(), number, records }.into();
        let op = course.recorder().invoke(process, action(Vec::new()));
        let mut records = Vec::new();
        let uncertain = link.uncertain;
        let (phase, outcome) = match instance.write(&mut link, number, &mut records).await {
            Err(code) => (Phase::Fail, Err(code)),
            Ok(()) if fastrand::u8(..3) > 0 => {
                let outcome = instance.end(&mut link, true).await;
                (if outcome.is_ok() { Phase::Ok } else { Phase::Unknown }, outcome)
            }
            Ok(()) => (Phase::Fail, instance.abort(&mut link, &mut racing, number, &mut records).await),
        };
        course.recorder().end(&op, phase, action(records));

        has_recovered |= phase == Phase::Ok && course.stage() >= Stage::Calm;
        let is_safe = protocol == Protocol::EpochPerTransaction || (phase == Phase::Ok && link.uncertain == uncertain);
        current = outcome
            .inspect_err(|code| link.check("a transaction", *code, &FENCED))
            .ok()
            .filter(|()| is_safe)
            .map(|()| instance);
    }
}

/// Now and then leaves a transaction open, under an id that is never used again.
pub(super) async fn abandon(course: RunState, process: &'static str) {
    let _work = course.begin_work(process);
    course.reached(Stage::Faults).await;
    let mut link = Link::new(&course, process);
    for count in (1_u64..).take_while(|_| course.stage() <= Stage::Calm) {
        let id = format!("{process}-{count}");
        if let Ok(mut instance) = Instance::init(&mut link, &id, Protocol::EpochPerTransaction).await {
            let action = |records| KafkaAction::Transaction { id: id.clone(), number: 1, records }.into();
            let op = course.recorder().invoke(process, action(Vec::new()));
            let mut records = Vec::new();
            if let Err(code) = instance.write(&mut link, 1, &mut records).await {
                link.check("a transaction", code, &FENCED);
            }
            course.recorder().end(&op, Phase::Fail, action(records));
        }
        tokio::select! {
            biased;
            () = pause(4_000..12_000) => {}
            () = course.reached(Stage::Drain) => {}
        }
    }
}

impl Instance {
    /// Takes the id's next epoch, which aborts its open transaction.
    async fn init(link: &mut Link, id: &str, protocol: Protocol) -> Result<Self, ErrorCode> {
        let transactional_id = Some(id.to_owned());
        let to = Target::Transaction(id.to_owned());
        let request =
            InitProducerIdRequest { transactional_id, transaction_timeout_ms: TIMEOUT_MS, ..Default::default() };
        let version = if protocol == Protocol::Classic { 4 } else { 5 };
        let it =
            link.retry(&to, version, &request).await.inspect_err(|code| link.check("InitProducerId", *code, &[]))?;
        let sequences = Default::default();
        Ok(Self { id: id.to_owned(), protocol, producer_id: it.producer_id, epoch: it.producer_epoch, sequences })
    }

    fn coordinator(&self) -> Target {
        Target::Transaction(self.id.clone())
    }

    fn version(&self, classic: i16, newer: i16) -> i16 {
        if self.protocol == Protocol::Classic { classic } else { newer }
    }

    /// Writes to all partitions, and commits the transaction's number as an offset of the group with the id's name.
    async fn write(&mut self, link: &mut Link, number: i64, records: &mut Vec<Seen>) -> Result<(), ErrorCode> {
        let id = self.id.clone();
        let producer_id = self.producer_id;
        let producer_epoch = self.epoch;

        if self.protocol == Protocol::Classic {
            let partitions = (0..PARTITIONS.cast_signed()).collect();
            let request = AddPartitionsToTxnRequest {
                v3_and_below_transactional_id: id.clone(),
                v3_and_below_producer_id: producer_id,
                v3_and_below_producer_epoch: producer_epoch,
                v3_and_below_topics: vec![AddPartitionsToTxnTopic { name: ORDERS.to_owned(), partitions }],
            };
            link.retry(&self.coordinator(), 3, &request).await?;
            let request = AddOffsetsToTxnRequest {
                transactional_id: id.clone(),
                producer_id,
                producer_epoch,
                group_id: id.clone(),
            };
            link.retry(&self.coordinator(), 3, &request).await?;
        }

        for partition in (0..PARTITIONS).chain(fastrand::bool().then_some(0)) {
            self.produce(link, partition, number, records).await?;
        }

        let offset = TxnOffsetCommitRequestPartition { committed_offset: number, ..Default::default() };
        let request = TxnOffsetCommitRequest {
            transactional_id: id.clone(),
            group_id: id.clone(),
            producer_id,
            producer_epoch,
            group_instance_id: None,
            topics: vec![TxnOffsetCommitRequestTopic { name: PLAIN.to_owned(), partitions: vec![offset] }],
            ..Default::default()
        };
        link.retry(&Target::Group(id), self.version(3, 5), &request).await.map(drop)
    }

    async fn produce(
        &mut self,
        link: &mut Link,
        partition: u32,
        number: i64,
        records: &mut Vec<Seen>,
    ) -> Result<(), ErrorCode> {
        let count = fastrand::u8(1..=3);
        let values =
            Vec::from_iter((records.len()..).take(count.into()).map(|it| format!("{}/{number}/{it}", self.id)));
        let stamp =
            KafkaProducer { id: self.producer_id, epoch: self.epoch, sequence: self.sequences[partition as usize] };
        let request = producer::request(ORDERS, partition, Some(&self.id), stamp, &values);
        let response = link.retry(&Target::Leader(ORDERS, partition), self.version(11, 12), &request).await?;
        self.sequences[partition as usize] += i32::from(count);
        let numbered = (producer::base_offset(&response)..).zip(values);
        records.extend(numbered.map(|(offset, message)| Seen { partition, offset, message }));
        Ok(())
    }

    async fn end(&mut self, link: &mut Link, committed: bool) -> Result<(), ErrorCode> {
        let transactional_id = self.id.clone();
        let producer_id = self.producer_id;
        let producer_epoch = self.epoch;
        let request = EndTxnRequest { transactional_id, producer_id, producer_epoch, committed };
        let response = link.retry(&self.coordinator(), self.version(3, 5), &request).await?;
        if self.protocol == Protocol::EpochPerTransaction {
            self.producer_id = response.producer_id;
            self.epoch = response.producer_epoch;
            self.sequences = Default::default();
        }
        Ok(())
    }

    /// Aborts or fences the transaction, while `racing` goes on writing to it.
    async fn abort(
        &mut self,
        link: &mut Link,
        racing: &mut Link,
        number: i64,
        records: &mut Vec<Seen>,
    ) -> Result<(), ErrorCode> {
        let mut late = self.clone();
        let partition = fastrand::u32(..PARTITIONS);
        let writing = async {
            for _ in 0..8 {
                if let Err(code) = late.produce(racing, partition, number, records).await {
                    return racing.check("a batch during an abort", code, &FENCED);
                }
            }
        };
        let ending = async {
            pause(0..50).await;
            if fastrand::bool() {
                return self.end(link, false).await;
            }
            *self = Self::init(link, &self.id, self.protocol).await?;
            Ok(())
        };
        tokio::join!(writing, ending).1
    }
}
