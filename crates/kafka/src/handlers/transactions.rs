//! The requests of a transactional producer, apart from Produce.

use quorate_broker::groups::TopicOffset;
use quorate_broker::kafka_transactions::TransactionalOffsets;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use quorate_kafka_wire::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use quorate_kafka_wire::messages::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    EndTxnRequest, EndTxnResponse, InitProducerIdRequest, InitProducerIdResponse, TxnOffsetCommitRequest,
    TxnOffsetCommitResponse,
};
use quorate_model::access::Permission;
use quorate_model::coordinator::Committer;
use quorate_model::partition::kafka_transactions::Producer;
use quorate_model::{PartitionId, TopicState};

use super::group_errors::group_code;
use super::transaction_errors::{coordinator_code, offsets_code};
use crate::call::Call;
use crate::topics::Topics;

/// The first version of InitProducerId that knows `PRODUCER_FENCED`.
const INIT_FENCED_VERSION: i16 = 4;
/// The first version of AddPartitionsToTxn, AddOffsetsToTxn and EndTxn that knows `PRODUCER_FENCED`.
const FENCED_VERSION: i16 = 2;
/// From this version on, EndTxn raises the epoch, and TxnOffsetCommit adds its group to the transaction.
const KIP_890_VERSION: i16 = 5;

/// InitProducerId with a transactional id.
pub(crate) async fn init_transactional_id(call: &Call, request: InitProducerIdRequest) -> InitProducerIdResponse {
    let failed = |error_code| InitProducerIdResponse { error_code, producer_epoch: -1, ..Default::default() };
    let expected = match (request.producer_id, request.producer_epoch) {
        (-1, -1) => None,
        (id @ 0.., epoch @ 0..) => Some(producer(id, epoch)),
        _ => return failed(ErrorCode::INVALID_REQUEST),
    };
    let id = request.transactional_id.unwrap_or_default();
    match call.session.init_transactional_producer(&id, request.transaction_timeout_ms, expected).await {
        Ok(Producer { id, epoch }) => {
            InitProducerIdResponse { producer_id: id.cast_signed(), producer_epoch: epoch, ..Default::default() }
        }
        Err(error) => failed(coordinator_code(&error, call.version >= INIT_FENCED_VERSION)),
    }
}

/// Adds the request's partitions to a transaction. If any partition is refused, none is added.
pub(crate) async fn add_partitions_to_txn(
    call: &Call,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let mut topics = Topics::new(call);
    let mut checked = Vec::new();
    for topic in &request.v3_and_below_topics {
        let found = topics.by_name(&topic.name).await.and_then(|found| {
            let is_allowed = call.session.may(Permission::TopicsPublish, found.name.as_str());
            if is_allowed { Ok(found) } else { Err(ErrorCode::TOPIC_AUTHORIZATION_FAILED) }
        });
        checked
            .extend(topic.partitions.iter().map(|index| partition_of(found.as_ref().map_err(|code| *code)?, *index)));
    }

    let shared = match checked.iter().copied().collect::<Result<Vec<_>, _>>() {
        Ok(partitions) if partitions.is_empty() => ErrorCode::NONE,
        Ok(partitions) => {
            let producer = producer(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
            let added = call.session.add_to_transaction(&request.v3_and_below_transactional_id, producer, partitions);
            added.await.err().map_or(ErrorCode::NONE, |it| coordinator_code(&it, call.version >= FENCED_VERSION))
        }
        Err(_) => ErrorCode::OPERATION_NOT_ATTEMPTED,
    };

    let mut codes = checked.into_iter().map(|checked| match checked {
        // The node's cluster map may be outdated, so it can't tell whether the topic exists. Clients retry on this
        // code.
        Err(ErrorCode::NOT_LEADER_OR_FOLLOWER) => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
        checked => checked.err().unwrap_or(shared),
    });
    let results = request.v3_and_below_topics.into_iter().map(|topic| {
        let result = |(partition_index, partition_error_code)| AddPartitionsToTxnPartitionResult {
            partition_index,
            partition_error_code,
        };
        let results_by_partition = topic.partitions.into_iter().zip(&mut codes).map(result).collect();
        AddPartitionsToTxnTopicResult { name: topic.name, results_by_partition }
    });
    AddPartitionsToTxnResponse { results_by_topic_v3_and_below: results.collect(), ..Default::default() }
}

fn partition_of(topic: &TopicState, index: i32) -> Result<PartitionId, ErrorCode> {
    let index = u32::try_from(index).ok().filter(|index| *index < topic.partition_count());
    let index = index.ok_or(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)?;
    if topic.name.is_of_system() {
        Err(ErrorCode::TOPIC_AUTHORIZATION_FAILED)
    } else {
        Ok(PartitionId::new(topic.id, index))
    }
}

pub(crate) async fn add_offsets_to_txn(call: &Call, request: AddOffsetsToTxnRequest) -> AddOffsetsToTxnResponse {
    let producer = producer(request.producer_id, request.producer_epoch);
    let added = call.session.add_group_to_transaction(&request.transactional_id, producer, &request.group_id).await;
    let error_code = added.err().map_or(ErrorCode::NONE, |it| coordinator_code(&it, call.version >= FENCED_VERSION));
    AddOffsetsToTxnResponse { error_code, ..Default::default() }
}

pub(crate) async fn end_txn(call: &Call, request: EndTxnRequest) -> EndTxnResponse {
    let producer = producer(request.producer_id, request.producer_epoch);
    let raises_epoch = call.version >= KIP_890_VERSION;
    match call.session.end_transaction(&request.transactional_id, producer, request.committed, raises_epoch).await {
        Ok(Producer { id, epoch }) => {
            EndTxnResponse { producer_id: id.cast_signed(), producer_epoch: epoch, ..Default::default() }
        }
        Err(error) => EndTxnResponse {
            error_code: coordinator_code(&error, call.version >= FENCED_VERSION),
            ..Default::default()
        },
    }
}

pub(crate) async fn txn_offset_commit(call: &Call, request: TxnOffsetCommitRequest) -> TxnOffsetCommitResponse {
    let mut offsets = Vec::new();
    for topic in &request.topics {
        offsets.extend(topic.partitions.iter().map(|it| TopicOffset {
            topic: topic.name.clone(),
            partition: it.partition_index,
            offset: it.committed_offset,
            leader_epoch: it.committed_leader_epoch,
            metadata: it.committed_metadata.clone().unwrap_or_default(),
        }));
    }
    let by = Committer {
        member_id: request.member_id,
        instance_id: request.group_instance_id,
        generation: request.generation_id_or_member_epoch,
    };
    let offsets = TransactionalOffsets { group: request.group_id, by, offsets, adds: call.version >= KIP_890_VERSION };
    let producer = producer(request.producer_id, request.producer_epoch);
    let committed = call.session.commit_offsets_in_transaction(&request.transactional_id, producer, offsets).await;
    let (checks, stored) = committed.unwrap_or_else(|error| (Vec::new(), Err(error)));
    let shared = stored.err().map_or(ErrorCode::NONE, |error| offsets_code(&error));
    let mut checks = checks.into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|it| TxnOffsetCommitResponsePartition {
            partition_index: it.partition_index,
            error_code: checks.next().and_then(Result::err).map_or(shared, |error| group_code(&error)),
        });
        TxnOffsetCommitResponseTopic { partitions: partitions.collect(), name: topic.name }
    });
    TxnOffsetCommitResponse { topics: topics.collect(), ..Default::default() }
}

/// The producer that a request names. A negative id becomes a very large one, which no producer has.
fn producer(id: i64, epoch: i16) -> Producer {
    Producer { id: id.cast_unsigned(), epoch }
}
