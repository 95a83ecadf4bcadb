//! ListOffsets, OffsetForLeaderEpoch and DeleteRecords. The leader epochs in requests are ignored, because a committed
//! log is never truncated.

use quorate_broker::ApiError;
use quorate_broker::kafka_log::{FoundOffset, Isolation, NamedLog, OffsetQuery};
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult};
use quorate_kafka_wire::messages::list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse};
use quorate_kafka_wire::messages::offset_for_leader_epoch_response::{EpochEndOffset, OffsetForLeaderTopicResult};
use quorate_kafka_wire::messages::{
    DeleteRecordsRequest, DeleteRecordsResponse, ListOffsetsRequest, ListOffsetsResponse, OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse,
};

use super::logs::{isolation, named_log, read_offset, signed};
use crate::call::Call;
use crate::errors;
use crate::topics::Topics;

/// The first version of ListOffsets that can ask for the record with the greatest timestamp.
const NEWEST_TIME_VERSION: i16 = 7;
/// The first versions of ListOffsets that can ask for the oldest offset on the node's disk, and for the newest offset
/// in the tier.
const LOCAL_START_VERSION: i16 = 8;
const NEWEST_TIERED_VERSION: i16 = 9;

/// The queries for the partitions of a request, in its order. `refusals` has an entry for every partition, and
/// `queries` only for the partitions that aren't refused, which are passed to the broker.
struct PartitionQueries<Q> {
    queries: Vec<(NamedLog, Q)>,
    refusals: Vec<Option<ErrorCode>>,
}

impl<Q> PartitionQueries<Q> {
    fn new() -> Self {
        Self { queries: Vec::new(), refusals: Vec::new() }
    }

    fn push(&mut self, log: Result<NamedLog, ErrorCode>, query: Result<Q, ErrorCode>) {
        let checked = log.and_then(|log| Ok((log, query?)));
        self.refusals.push(checked.as_ref().err().copied());
        self.queries.extend(checked);
    }

    /// Merges the broker's results with the refusals. Each call of the returned function yields the result of the
    /// request's next partition.
    fn answers<T>(
        self,
        results: Vec<Result<T, ApiError>>,
        code: fn(&ApiError) -> ErrorCode,
    ) -> impl FnMut() -> Result<T, ErrorCode> {
        let mut refusals = self.refusals.into_iter();
        let mut results = results.into_iter();
        move || match refusals.next().flatten() {
            Some(refusal) => Err(refusal),
            None => results.next().ok_or(ErrorCode::UNKNOWN_SERVER_ERROR)?.map_err(|error| code(&error)),
        }
    }
}

pub(crate) async fn list_offsets(call: &Call, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let mut topics = Topics::new(call);
    let mut asked = PartitionQueries::new();
    for named in &request.topics {
        let topic = topics.by_name(&named.name).await;
        for partition in &named.partitions {
            asked.push(named_log(&topic, partition.partition_index), offset_query(partition.timestamp, call.version));
        }
    }
    let results = call.session.find_offsets(&asked.queries, isolation(request.isolation_level)).await;
    let mut next_answer = asked.answers(results, errors::read_code);
    let mut response = ListOffsetsResponse::default();
    for named in request.topics {
        let partitions = named.partitions.iter().map(|partition| {
            let none =
                ListOffsetsPartitionResponse { partition_index: partition.partition_index, ..Default::default() };
            match next_answer() {
                Ok(Some(FoundOffset { offset, time_ms })) => {
                    let offset = signed(offset.get());
                    let timestamp = time_ms.map_or(-1, signed);
                    // Only responses of version 0 carry the offset in a list.
                    let old_style_offsets = Vec::from_iter((partition.max_num_offsets > 0).then_some(offset));
                    ListOffsetsPartitionResponse { offset, timestamp, old_style_offsets, ..none }
                }
                Ok(None) => none,
                Err(error_code) => ListOffsetsPartitionResponse { error_code, ..none },
            }
        });
        response.topics.push(ListOffsetsTopicResponse { partitions: partitions.collect(), name: named.name });
    }
    response
}

fn offset_query(timestamp: i64, version: i16) -> Result<OffsetQuery, ErrorCode> {
    match timestamp {
        -1 => Ok(OffsetQuery::End),
        -2 => Ok(OffsetQuery::Start),
        -3 if version >= NEWEST_TIME_VERSION => Ok(OffsetQuery::NewestTime),
        -4 if version >= LOCAL_START_VERSION => Ok(OffsetQuery::LocalStart),
        -5 if version >= NEWEST_TIERED_VERSION => Ok(OffsetQuery::NewestTiered),
        // Any other value is a time. Other negative values have a meaning only in later versions, and are refused.
        time_ms => time_ms.try_into().map(OffsetQuery::Time).map_err(|_| ErrorCode::UNSUPPORTED_VERSION),
    }
}

/// Answers for any leader epoch with the highest offset at which a consumer may wait. A consumer therefore never
/// concludes that the log was truncated, and never rewinds.
pub(crate) async fn offset_for_leader_epoch(
    call: &Call,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let mut topics = Topics::new(call);
    let mut asked = PartitionQueries::new();
    for named in &request.topics {
        let topic = topics.by_name(&named.topic).await;
        named.partitions.iter().for_each(|it| asked.push(named_log(&topic, it.partition), Ok(OffsetQuery::WaitLimit)));
    }
    let results = call.session.find_offsets(&asked.queries, Isolation::Uncommitted).await;
    let mut next_answer = asked.answers(results, errors::read_code);
    let mut response = OffsetForLeaderEpochResponse::default();
    for named in request.topics {
        let partitions = named.partitions.iter().map(|partition| {
            let none = EpochEndOffset { partition: partition.partition, ..Default::default() };
            match next_answer() {
                Ok(found) => {
                    let end_offset = found.map_or(-1, |found| signed(found.offset.get()));
                    // The epoch is never -1 in the response, because consumers would then reset their position.
                    EpochEndOffset { end_offset, leader_epoch: partition.leader_epoch.max(0), ..none }
                }
                Err(error_code) => EpochEndOffset { error_code, ..none },
            }
        });
        response.topics.push(OffsetForLeaderTopicResult { partitions: partitions.collect(), topic: named.topic });
    }
    response
}

/// Deletes the records before the given offset of each partition. The offset -1 stands for the end of the log.
pub(crate) async fn delete_records(call: &Call, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let mut topics = Topics::new(call);
    let mut asked = PartitionQueries::new();
    for named in &request.topics {
        let topic = topics.by_name(&named.name).await;
        for partition in &named.partitions {
            let offset = (partition.offset != -1).then(|| read_offset(partition.offset));
            asked.push(named_log(&topic, partition.partition_index), Ok(offset));
        }
    }
    let results = call.session.remove_before(&asked.queries).await;
    let mut next_answer = asked.answers(results, errors::code);
    let mut response = DeleteRecordsResponse::default();
    for named in request.topics {
        let partitions = named.partitions.iter().map(|partition| {
            let (low_watermark, error_code) = match next_answer() {
                Ok(first) => (signed(first.get()), ErrorCode::NONE),
                Err(code) => (-1, code),
            };
            DeleteRecordsPartitionResult { partition_index: partition.partition_index, low_watermark, error_code }
        });
        response.topics.push(DeleteRecordsTopicResult { partitions: partitions.collect(), name: named.name });
    }
    response
}
