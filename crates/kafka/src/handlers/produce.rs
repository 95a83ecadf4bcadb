//! Produce. A request is served in two phases, so that a connection can have several in flight. The first checks and
//! submits all batches, in order. The second waits for the quorum.

mod first_batches;
mod gaps;

use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use quorate_broker::kafka_log::{CheckedBatch, NamedLog, Produced};
use quorate_broker::{ApiError, Deadline};
use quorate_kafka_wire::messages::produce_response::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse, TopicProduceResponse,
};
use quorate_kafka_wire::messages::{ProduceRequest, ProduceResponse};
use quorate_kafka_wire::{ErrorCode, Records};
use quorate_model::Reason;
use quorate_model::batch::kafka::{KafkaHeader, KafkaProducer};
use quorate_model::batch::listed_positions;
use quorate_model::partition::kafka_transactions::Producer;

use self::first_batches::FirstBatches;
use self::gaps::Gaps;
use super::logs::{FoundTopic, LeaderHints, named_log, signed};
use super::transaction_errors::produce_code;
use crate::call::Call;
use crate::errors;
use crate::topics::{Endpoint, Topics};

/// The first version of Produce that is served. Earlier versions carry the message formats 0 and 1, and are refused.
/// They are offered only because librdkafka stops compressing otherwise.
pub(crate) const FIRST_VERSION: i16 = 3;
/// The first version that may carry zstd.
const ZSTD_VERSION: i16 = 7;
/// From this version on, a batch adds its partition to the transaction (KIP-890).
const ADDING_VERSION: i16 = 12;

/// The state that a connection keeps between its Produce requests.
#[derive(Default)]
pub(crate) struct ProduceState {
    first_batches: FirstBatches,
    gaps: Gaps,
}

/// Why a batch wasn't acknowledged.
#[derive(Clone)]
struct Failure {
    code: ErrorCode,
    /// The reason under which the metrics count the failure.
    reason: Reason,
    message: String,
    /// The records of the batch that caused the failure, if they are known.
    records: Vec<BatchIndexAndErrorMessage>,
}

/// The result of one batch.
type Outcome = BoxFuture<'static, Result<Produced, Failure>>;

/// Where the result of a batch goes in the response.
#[derive(Clone, Copy)]
struct Place {
    /// The position of the batch's topic in the response.
    topic: usize,
    /// The position of the batch's partition within that topic.
    partition: usize,
}

/// One batch of a request.
struct Entry {
    place: Place,
    index: i32,
    log: Option<NamedLog>,
    /// The batch's header. `None` if the bytes don't begin with a valid header.
    header: Option<KafkaHeader>,
}

/// A request during its first phase.
struct Submission<'a> {
    call: &'a Call,
    state: &'a mut ProduceState,
    transactional_id: Option<String>,
    acks: i16,
    deadline: Deadline,
    response: ProduceResponse,
    hints: LeaderHints,
    outcomes: Vec<(Place, Outcome)>,
}

impl Failure {
    fn new(code: ErrorCode, reason: Reason, message: &str) -> Self {
        Self { code, reason, message: message.to_owned(), records: Vec::new() }
    }

    fn invalid(code: ErrorCode, message: &str) -> Self {
        Self::new(code, Reason::InvalidArgument, message)
    }

    fn of(error: &ApiError) -> Self {
        let code = match error.reason() {
            Reason::InvalidArgument if error.fact("field") == Some("timestamp") => ErrorCode::INVALID_TIMESTAMP,
            Reason::InvalidArgument => ErrorCode::INVALID_RECORD,
            _ => errors::code(error),
        };
        let positions = listed_positions(error.fact("positions").unwrap_or_default()).into_iter().flatten();
        let record = |batch_index| BatchIndexAndErrorMessage { batch_index, batch_index_error_message: None };
        let records = positions.filter_map(|it| i32::try_from(it).ok()).map(record).collect();
        Self { code, reason: error.reason(), message: errors::message(error), records }
    }

    /// The failure for a batch whose topic or partition wasn't found, given the code of the lookup.
    fn of_lookup(code: ErrorCode) -> Self {
        match code {
            ErrorCode::TOPIC_AUTHORIZATION_FAILED => {
                Self::new(code, Reason::PermissionDenied, "the caller lacks the permission topics.publish")
            }
            ErrorCode::NOT_LEADER_OR_FOLLOWER => Self::new(code, Reason::NoLeader, "the metadata group has no leader"),
            _ => Self::new(code, Reason::TopicNotFound, "there is no such topic or partition"),
        }
    }
}

/// Returns once every batch is submitted to its partition in order, or is refused. The returned future resolves to the
/// response when all batches are on disk on a quorum, or have failed.
pub(crate) async fn produce(
    call: &Call,
    state: &mut ProduceState,
    request: ProduceRequest,
) -> BoxFuture<'static, ProduceResponse> {
    let ProduceRequest { transactional_id, acks, timeout_ms, topic_data } = request;
    let timeout = u64::try_from(timeout_ms).ok().filter(|ms| *ms > 0).map(Duration::from_millis);
    let deadline = timeout.map_or(call.session.deadline(), |timeout| call.session.deadline().within(timeout));
    let mut submission = Submission {
        call,
        state,
        transactional_id,
        acks,
        deadline,
        response: ProduceResponse::default(),
        hints: LeaderHints::default(),
        outcomes: Vec::new(),
    };

    let mut topics = Topics::new(call);
    let mut transactional = Vec::new();
    for (nth_topic, data) in topic_data.into_iter().enumerate() {
        let topic = topics.by_name(&data.name).await;
        let error_code = ErrorCode::UNKNOWN_SERVER_ERROR;
        let failed = |index| PartitionProduceResponse { index, error_code, base_offset: -1, ..Default::default() };
        let partition_responses = data.partition_data.iter().map(|partition| failed(partition.index)).collect();
        submission.response.responses.push(TopicProduceResponse { name: data.name, partition_responses });

        for (nth, partition) in data.partition_data.into_iter().enumerate() {
            let index = partition.index;
            let records = partition.records.map(Records::into_bytes).unwrap_or_default();
            let log = named_log(&topic, index).ok();
            let header = KafkaHeader::peek(&records);
            let entry = Entry { place: Place { topic: nth_topic, partition: nth }, index, log, header };
            match submission.check(&entry, &topic, &records).await {
                Ok(checked) if entry.is_transactional() => transactional.push((entry, checked)),
                Ok(checked) => {
                    let produced = call.session.produce(checked, None, deadline).await;
                    submission.submitted(&entry, produced);
                }
                Err(failure) => submission.refuse(&entry, failure),
            }
        }
    }

    submission.submit_transactional(transactional).await;
    submission.finish()
}

impl Entry {
    fn is_transactional(&self) -> bool {
        self.header.as_ref().is_some_and(|header| header.is_transactional)
    }

    fn sequence(&self) -> Option<KafkaProducer> {
        self.header?.producer
    }

    fn producer(&self) -> Option<Producer> {
        let producer = self.sequence()?;
        Some(Producer { id: producer.id.try_into().ok()?, epoch: producer.epoch })
    }
}

impl Submission<'_> {
    async fn check(&mut self, entry: &Entry, topic: &FoundTopic, records: &[u8]) -> Result<CheckedBatch, Failure> {
        let Call { session, version, .. } = self.call;
        if *version < FIRST_VERSION {
            let message = "Produce needs version 3 or later: the message formats 0 and 1 aren't supported";
            return Err(Failure::new(ErrorCode::UNSUPPORTED_VERSION, Reason::Unsupported, message));
        }
        if !(-1..=1).contains(&self.acks) {
            let message = format!("acks is {}; expected -1, 0 or 1", self.acks);
            return Err(Failure::invalid(ErrorCode::INVALID_REQUIRED_ACKS, &message));
        }

        let log = named_log(topic, entry.index).map_err(Failure::of_lookup)?;
        if *version < ZSTD_VERSION && entry.header.as_ref().is_some_and(KafkaHeader::is_zstd) {
            return Err(Failure::invalid(ErrorCode::UNSUPPORTED_COMPRESSION_TYPE, "zstd needs Produce version 7"));
        }
        if entry.is_transactional() && self.transactional_id.is_none() {
            let message = "the batch is transactional, but the request has no transactional id";
            return Err(Failure::invalid(ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED, message));
        }

        // A batch must not be appended before its producer's batch with sequence number 0. If it would be, it is
        // refused only after the checks below, so that an invalid batch gets its own error.
        let mut may_follow = true;
        if let Some(header) = &entry.header
            && let Some(producer) = header.producer
        {
            let is_known = || session.knows_producer(&log, header);
            may_follow =
                self.state.first_batches.admits(log.topic.name.as_str(), entry.index, producer, is_known).await;
        }

        let checked = session.check_produced(&log, records).await.map_err(|error| Failure::of(&error))?;
        if !entry.is_transactional() && entry.producer().is_some_and(|it| session.has_open_transaction(&log, it)) {
            let message = "the batch isn't transactional, but its producer has a transaction open in the partition";
            return Err(Failure::invalid(ErrorCode::INVALID_TXN_STATE, message));
        }
        if !may_follow {
            let message = "the producer's first batch for this partition wasn't appended; it must be sent again first";
            return Err(Failure::new(ErrorCode::NOT_ENOUGH_REPLICAS, Reason::SequenceGap, message));
        }
        Ok(checked)
    }

    /// Adds the partitions to their producer's transaction in one step, and submits the batches.
    async fn submit_transactional(&mut self, batches: Vec<(Entry, CheckedBatch)>) {
        let Some(producer) = batches.first().and_then(|(entry, _)| entry.producer()) else { return };
        let (own, others): (Vec<_>, Vec<_>) = batches.into_iter().partition(|it| it.0.producer() == Some(producer));
        for (entry, _) in others {
            let message = "the transactional batches of a request must have the same producer id and epoch";
            self.refuse(&entry, Failure::invalid(ErrorCode::INVALID_PRODUCER_ID_MAPPING, message));
        }
        let Call { session, version, .. } = self.call;
        let partitions: Vec<_> = own.iter().map(|(_, checked)| checked.partition()).collect();
        let id = self.transactional_id.take().unwrap_or_default();
        let joined = session.join_transaction(&id, producer, &partitions, *version >= ADDING_VERSION).await;
        for (entry, checked) in own {
            match &joined {
                Ok(transaction) => {
                    let produced = session.produce(checked, Some(transaction.clone()), self.deadline).await;
                    self.submitted(&entry, produced);
                }
                Err(error) => {
                    let code = produce_code(error);
                    let reason = match code {
                        ErrorCode::INVALID_PRODUCER_EPOCH => Reason::ProducerFenced,
                        ErrorCode::NOT_ENOUGH_REPLICAS => Reason::Overloaded,
                        ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED => Reason::PermissionDenied,
                        _ => Reason::InvalidArgument,
                    };
                    self.refuse(&entry, Failure::new(code, reason, &error.to_string()));
                }
            }
        }
    }

    fn submitted(&mut self, entry: &Entry, produced: BoxFuture<'static, Result<Produced, ApiError>>) {
        let gaps = self.state.gaps.clone();
        let producer = entry.sequence();
        let index = entry.index;
        let failed = move |error: ApiError| gaps.explain(producer, index, Failure::of(&error));
        self.add(entry, produced.map(|result| result.map_err(failed)).boxed());
    }

    fn refuse(&mut self, entry: &Entry, failure: Failure) {
        // The number of records comes from the batch's header, which may not have been checked. An implausible number
        // counts as one record in the metrics.
        let count = entry.header.as_ref().and_then(|header| u16::try_from(header.count).ok()).unwrap_or(1);
        self.call.session.count_refused(count.into(), &ApiError::new(failure.reason, ""));
        let hint = entry.log.as_ref().and_then(|log| self.hints.leader(self.call, log, failure.code));
        if let Some((leader_id, leader_epoch)) = hint {
            part(&mut self.response, entry.place).current_leader = LeaderIdAndEpoch { leader_id, leader_epoch };
        }
        let failure = self.state.gaps.explain(entry.sequence(), entry.index, failure);
        self.add(entry, ready(Err(failure)).boxed());
    }

    fn add(&mut self, entry: &Entry, mut outcome: Outcome) {
        if let Some(producer) = entry.sequence().filter(|it| it.sequence == 0) {
            let topic = &self.response.responses[entry.place.topic].name;
            outcome = self.state.first_batches.track(topic, entry.index, producer, outcome);
        }
        self.outcomes.push((entry.place, outcome));
    }

    fn finish(self) -> BoxFuture<'static, ProduceResponse> {
        let Self { mut response, hints, outcomes, .. } = self;
        let endpoint = |Endpoint { node_id, host, port, rack }| NodeEndpoint { node_id, host, port, rack };
        response.node_endpoints = hints.endpoints().map(endpoint).collect();
        async move {
            // The batches are all in flight, so awaiting them in turn delays nothing.
            for (place, outcome) in outcomes {
                let outcome = outcome.await;
                let part = part(&mut response, place);
                match outcome {
                    Ok(Produced { base_offset, append_time_ms, log_start }) => {
                        part.error_code = ErrorCode::NONE;
                        part.base_offset = signed(base_offset.get());
                        part.log_append_time_ms = append_time_ms.map_or(-1, signed);
                        part.log_start_offset = signed(log_start.get());
                    }
                    Err(Failure { code, message, records, .. }) => {
                        part.error_code = code;
                        part.error_message = Some(message);
                        part.record_errors = records;
                    }
                }
            }
            response
        }
        .boxed()
    }
}

fn part(response: &mut ProduceResponse, place: Place) -> &mut PartitionProduceResponse {
    &mut response.responses[place.topic].partition_responses[place.partition]
}
