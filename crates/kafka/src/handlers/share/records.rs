//! ShareFetch and ShareAcknowledge.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use quorate_broker::ApiError;
use quorate_broker::kafka_log::NamedLog;
use quorate_broker::kafka_share::{
    AckBatch, AckType, Acknowledgements, Acquired, CLOSE_EPOCH, OPEN_EPOCH, ShareError, ShareFetchLimits, ShareFetched,
    ShareRequest,
};
use quorate_broker::limits::REQUEST_TIME_MAX;
use quorate_kafka_wire::messages::share_fetch_response::{AcquiredRecords, LeaderIdAndEpoch, PartitionData};
use quorate_kafka_wire::messages::{
    ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest, ShareFetchResponse,
    share_acknowledge_response as acknowledged, share_fetch_response as fetched,
};
use quorate_kafka_wire::{ErrorCode, Records, Uuid};
use quorate_model::{ClusterMap, Offset, PartitionId, Reason};

use super::failure;
use crate::call::Call;
use crate::errors;
use crate::handlers::logs::{LeaderHints, signed};
use crate::topics::{Endpoint, topic_id, uuid};

/// The types of acknowledgements, by their numbers.
const ACK_TYPES: [AckType; 5] = [AckType::Gap, AckType::Accept, AckType::Release, AckType::Reject, AckType::Renew];

/// How many failed partitions of one response get an error message. Further partitions get only the error code.
const MESSAGES_MAX: usize = 100;

/// A batch of acknowledgements as both requests have it: the first and last offset, and the types.
type WireBatch = (i64, i64, Vec<i8>);

/// The partitions that a request names, and their parts of its response.
struct Partitions<'a> {
    call: &'a Call,
    map: std::sync::Arc<ClusterMap>,
    named: Vec<PartitionId>,
    acknowledgements: BTreeMap<PartitionId, Vec<AckBatch>>,
    answers: BTreeMap<[u8; 16], BTreeMap<i32, PartitionData>>,
    hints: LeaderHints,
    messages: usize,
}

pub(crate) async fn share_fetch(call: &Call, request: ShareFetchRequest) -> ShareFetchResponse {
    let limits = fetch_limits(&request);
    let mut partitions = Partitions::new(call);
    let epoch = request.share_session_epoch;
    for topic in request.topics {
        for partition in topic.partitions {
            let batches = partition.acknowledgement_batches.into_iter();
            let batches = batches.map(|it| (it.first_offset, it.last_offset, it.acknowledge_types));
            partitions.add(topic.topic_id, partition.partition_index, batches.collect());
        }
    }
    let forgotten = request
        .forgotten_topics_data
        .iter()
        .flat_map(|topic| topic.partitions.iter().filter_map(|index| partitions.id(topic.topic_id, *index)));
    let forgotten = Vec::from_iter(forgotten);

    let group = request.group_id.unwrap_or_default();
    let member = request.member_id.unwrap_or_default();
    let share = match enter(call, &group, &member, epoch, &partitions, &forgotten).await {
        Ok(share) => share,
        Err(error) => {
            if matches!(error, ShareError::TooManySessions(_)) {
                // Wait before answering, because clients retry at once after this error.
                let _ = tokio::time::timeout(limits.wait, call.interrupted()).await;
            }
            let (error_code, error_message) = failure(&error);
            return ShareFetchResponse { error_code, error_message, ..Default::default() };
        }
    };

    let session = call.session_waiting(limits.wait);
    let acknowledging = session.acknowledge_shared(&share, std::mem::take(&mut partitions.acknowledgements));
    // Java's client asks for no records when it only acknowledges records or renews their locks.
    let wants_records = limits.records_max > 0 && !request.is_renew_ack && epoch != CLOSE_EPOCH;
    let fetching = async {
        if wants_records {
            session.fetch_shared(&share, limits, call.interrupted().boxed()).await
        } else {
            ShareFetched::default()
        }
    };
    let (acknowledgements, records) = tokio::join!(biased; acknowledging, fetching);

    partitions.set_acknowledged(acknowledgements);
    partitions.set_fetched(records);
    let acquisition_lock_timeout_ms = finish(call, share, epoch).await;
    fetch_response(partitions, acquisition_lock_timeout_ms)
}

fn fetch_limits(request: &ShareFetchRequest) -> ShareFetchLimits {
    let size = |number: i32| usize::try_from(number).unwrap_or(0);
    ShareFetchLimits {
        records_max: size(request.max_records),
        bytes_min: size(request.min_bytes),
        bytes_max: size(request.max_bytes),
        wait: Duration::from_millis(request.max_wait_ms.try_into().unwrap_or(0)).min(REQUEST_TIME_MAX),
    }
}

fn fetch_response(partitions: Partitions<'_>, acquisition_lock_timeout_ms: i32) -> ShareFetchResponse {
    let topic = |(id, partitions): (_, BTreeMap<_, _>)| fetched::ShareFetchableTopicResponse {
        topic_id: Uuid(id),
        partitions: partitions.into_values().collect(),
    };
    let endpoint = |Endpoint { node_id, host, port, rack }| fetched::NodeEndpoint { node_id, host, port, rack };
    ShareFetchResponse {
        acquisition_lock_timeout_ms,
        responses: partitions.answers.into_iter().map(topic).collect(),
        node_endpoints: partitions.hints.endpoints().map(endpoint).collect(),
        ..Default::default()
    }
}

pub(crate) async fn share_acknowledge(call: &Call, request: ShareAcknowledgeRequest) -> ShareAcknowledgeResponse {
    let group = request.group_id.unwrap_or_default();
    let member = request.member_id.unwrap_or_default();
    let mut partitions = Partitions::new(call);
    let epoch = request.share_session_epoch;

    let entered = match call.session.continue_share_session(&group, &member, epoch).await {
        // The client has sent the epoch that opens a share session, but only ShareFetch can open one. So
        // ShareAcknowledge reports a wrong epoch instead of a missing session.
        Err(ShareError::SessionNotFound) if epoch == OPEN_EPOCH => {
            Err(ShareError::WrongEpoch { expected: 1, given: epoch })
        }
        entered => entered,
    };
    let share = match entered {
        Ok(share) => share,
        Err(error) => {
            let (error_code, error_message) = failure(&error);
            return ShareAcknowledgeResponse { error_code, error_message, ..Default::default() };
        }
    };

    for topic in request.topics {
        for partition in topic.partitions {
            let batches = partition.acknowledgement_batches.into_iter();
            let batches = batches.map(|it| (it.first_offset, it.last_offset, it.acknowledge_types));
            partitions.add(topic.topic_id, partition.partition_index, batches.collect());
        }
    }
    let acknowledgements =
        call.session.acknowledge_shared(&share, std::mem::take(&mut partitions.acknowledgements)).await;
    partitions.set_acknowledged(acknowledgements);
    let acquisition_lock_timeout_ms = finish(call, share, epoch).await;

    let partition = |data: PartitionData| {
        let LeaderIdAndEpoch { leader_id, leader_epoch } = data.current_leader;
        acknowledged::PartitionData {
            partition_index: data.partition_index,
            error_code: data.acknowledge_error_code,
            error_message: data.acknowledge_error_message,
            current_leader: acknowledged::LeaderIdAndEpoch { leader_id, leader_epoch },
        }
    };
    let topic = |(id, partitions): (_, BTreeMap<_, _>)| acknowledged::ShareAcknowledgeTopicResponse {
        topic_id: Uuid(id),
        partitions: partitions.into_values().map(partition).collect(),
    };
    let endpoint = |Endpoint { node_id, host, port, rack }| acknowledged::NodeEndpoint { node_id, host, port, rack };
    ShareAcknowledgeResponse {
        acquisition_lock_timeout_ms,
        responses: partitions.answers.into_iter().map(topic).collect(),
        node_endpoints: partitions.hints.endpoints().map(endpoint).collect(),
        ..Default::default()
    }
}

/// Opens or continues the share session of a ShareFetch request, and updates the session's set of partitions.
async fn enter(
    call: &Call,
    group: &str,
    member: &str,
    epoch: i32,
    partitions: &Partitions<'_>,
    forgotten: &[PartitionId],
) -> Result<ShareRequest, ShareError> {
    let share = if epoch != OPEN_EPOCH {
        call.session.continue_share_session(group, member, epoch).await?
    } else if partitions.acknowledgements.is_empty() {
        let (share, owner) = call.session.open_share_session(group, member).await?;
        let mut owned = call.share_sessions.lock();
        owned.retain(|owner| owner.is_current());
        owned.push(owner);
        share
    } else {
        let text = "the request that opens a share session can't acknowledge records";
        return Err(ApiError::new(Reason::InvalidArgument, text).into());
    };
    match share.change_partitions(&partitions.named, forgotten) {
        Err(error) if error.reason() == Reason::Overloaded => Err(ShareError::TooManySessions(error)),
        changed => Ok(changed.map(|()| share)?),
    }
}

/// Closes the share session if `epoch` marks its last request. Returns for how many milliseconds acquired records stay
/// locked for the member.
async fn finish(call: &Call, share: ShareRequest, epoch: i32) -> i32 {
    let duration = call.session.share_lock_duration(&share);
    if epoch == CLOSE_EPOCH {
        call.session.close_share_session(&share).await;
    }
    i32::try_from(duration.as_millis()).unwrap_or(i32::MAX)
}

impl<'a> Partitions<'a> {
    fn new(call: &'a Call) -> Self {
        let (named, acknowledgements, answers, hints) = Default::default();
        Self { call, map: call.session.metadata(), named, acknowledgements, answers, hints, messages: 0 }
    }

    /// The id of a partition that a request names; `None` if the UUID is of another cluster or the index is negative.
    /// The partition needn't exist: a share session keeps it, and reports its error in every fetch.
    fn id(&self, topic: Uuid, index: i32) -> Option<PartitionId> {
        Some(PartitionId::new(topic_id(&self.map, topic)?, index.try_into().ok()?))
    }

    /// Adds a partition of the request with its acknowledgements. Every partition that is added appears in the
    /// response.
    fn add(&mut self, topic: Uuid, index: i32, batches: Vec<WireBatch>) {
        let id = self.id(topic, index);
        let has_batches = !batches.is_empty();
        let answer = self.answer(topic, index);
        let Some(id) = id else {
            answer.error_code =
                if index < 0 { ErrorCode::UNKNOWN_TOPIC_OR_PARTITION } else { ErrorCode::UNKNOWN_TOPIC_ID };
            answer.acknowledge_error_code = if has_batches { answer.error_code } else { ErrorCode::NONE };
            return;
        };
        match batches.into_iter().map(batch).collect::<Option<Vec<_>>>() {
            Some(batches) if has_batches => self.acknowledgements.entry(id).or_default().extend(batches),
            Some(_) => {}
            None => answer.acknowledge_error_code = ErrorCode::INVALID_REQUEST,
        }
        self.named.push(id);
    }

    /// A partition's part of the response, which is created on first use. Its leader starts as -1, because clients
    /// would take the default of 0 for a node's id.
    fn answer(&mut self, topic: Uuid, partition_index: i32) -> &mut PartitionData {
        self.answers.entry(topic.0).or_default().entry(partition_index).or_insert_with(|| PartitionData {
            partition_index,
            current_leader: LeaderIdAndEpoch { leader_id: -1, leader_epoch: -1 },
            ..Default::default()
        })
    }

    fn answer_of(&mut self, id: PartitionId) -> &mut PartitionData {
        self.answer(uuid(&self.map, id.topic), id.index.cast_signed())
    }

    fn set_acknowledged(&mut self, outcomes: Acknowledgements) {
        for (id, error) in outcomes.into_iter().filter_map(|(id, outcome)| Some((id, outcome.err()?))) {
            let (code, message) = match &error {
                ShareError::Api(error) if error.reason() == Reason::InvalidArgument => {
                    (ErrorCode::INVALID_REQUEST, Some(errors::message(error)))
                }
                ShareError::Api(error) => (partition_code(error), Some(errors::message(error))),
                other => failure(other),
            };
            let (answer, message) = self.failed(id, code, message);
            answer.acknowledge_error_code = code;
            answer.acknowledge_error_message = message;
        }
    }

    fn set_fetched(&mut self, ShareFetched { partitions, memory }: ShareFetched) {
        self.call.hold(memory);
        for (id, outcome) in partitions {
            match outcome {
                Ok(share) => {
                    let answer = self.answer_of(id);
                    answer.records = Records(share.chunks);
                    answer.acquired_records = share.acquired.into_iter().map(acquired).collect();
                }
                Err(error) => {
                    let code = partition_code(&error);
                    let (answer, message) = self.failed(id, code, Some(errors::message(&error)));
                    answer.error_code = code;
                    answer.error_message = message;
                }
            }
        }
    }

    /// Returns the answer of a partition that has failed, with a hint about its leader, and the message to send.
    fn failed(
        &mut self,
        id: PartitionId,
        code: ErrorCode,
        message: Option<String>,
    ) -> (&mut PartitionData, Option<String>) {
        self.messages += 1;
        let message = message.filter(|_| self.messages <= MESSAGES_MAX);
        let log = self.map.topic_by_id(id.topic).map(|topic| NamedLog { topic: topic.clone(), index: id.index });
        let leader = log.and_then(|log| self.hints.leader(self.call, &log, code));
        let answer = self.answer_of(id);
        if let Some((leader_id, leader_epoch)) = leader {
            answer.current_leader = LeaderIdAndEpoch { leader_id, leader_epoch };
        }
        (answer, message)
    }
}

/// Converts a batch of acknowledgements. `None` if an offset is negative, or a type is unknown.
fn batch(wire: WireBatch) -> Option<AckBatch> {
    let (first, last, types) = wire;
    let types = types.into_iter().map(|number| ACK_TYPES.get(usize::try_from(number).ok()?).copied());
    let [first, last] = [first, last].map(|offset| u64::try_from(offset).ok().map(Offset::new));
    Some(AckBatch { first: first?, last: last?, types: types.collect::<Option<_>>()? })
}

fn acquired(Acquired { first, last, attempt }: Acquired) -> AcquiredRecords {
    let delivery_count = i16::try_from(attempt).unwrap_or(i16::MAX);
    AcquiredRecords { first_offset: signed(first.get()), last_offset: signed(last.get()), delivery_count }
}

/// The code for one partition. Java's client throws on any code that it doesn't expect here.
fn partition_code(error: &ApiError) -> ErrorCode {
    match errors::read_code(error) {
        _ if error.reason() == Reason::SubscriptionNotFound => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
        code @ (ErrorCode::NOT_LEADER_OR_FOLLOWER
        | ErrorCode::UNKNOWN_TOPIC_OR_PARTITION
        | ErrorCode::TOPIC_AUTHORIZATION_FAILED) => code,
        _ => ErrorCode::KAFKA_STORAGE_ERROR,
    }
}
