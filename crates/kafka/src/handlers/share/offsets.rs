//! DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets.

use std::collections::{BTreeMap, BTreeSet};

use quorate_broker::ApiError;
use quorate_broker::kafka_share::{ShareError, SharePosition};
use quorate_kafka_wire::messages::alter_share_group_offsets_response::{
    AlterShareGroupOffsetsResponsePartition as AlteredPartition, AlterShareGroupOffsetsResponseTopic as AlteredTopic,
};
use quorate_kafka_wire::messages::delete_share_group_offsets_response::DeleteShareGroupOffsetsResponseTopic as DeletedTopic;
use quorate_kafka_wire::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup as AskedGroup;
use quorate_kafka_wire::messages::describe_share_group_offsets_response::{
    DescribeShareGroupOffsetsResponseGroup as DescribedGroup,
    DescribeShareGroupOffsetsResponsePartition as DescribedPartition,
    DescribeShareGroupOffsetsResponseTopic as DescribedTopic,
};
use quorate_kafka_wire::messages::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, DeleteShareGroupOffsetsRequest,
    DeleteShareGroupOffsetsResponse, DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse,
};
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_model::TopicState;

use super::failure;
use crate::call::Call;
use crate::errors;
use crate::handlers::logs::{FoundTopic, named_log, signed};
use crate::topics::{self, Topics, uuid};

/// Once a response describes this many partitions, its remaining share groups get an error on which the client asks
/// again.
const DESCRIBED_PARTITIONS_MAX: usize = 200_000;

pub(crate) async fn describe_share_group_offsets(
    call: &Call,
    request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    let mut groups = Vec::new();
    let mut topics = Topics::new(call);
    let mut partitions = 0;
    for asked in request.groups {
        let mut group = DescribedGroup { group_id: asked.group_id.clone(), ..Default::default() };
        if partitions >= DESCRIBED_PARTITIONS_MAX || call.session.deadline().remaining().is_zero() {
            group.error_code = ErrorCode::COORDINATOR_LOAD_IN_PROGRESS;
        } else {
            match describe(call, &mut topics, asked).await {
                Ok(described) => group.topics = described,
                Err(error) => (group.error_code, group.error_message) = failure(&error),
            }
        }
        partitions += group.topics.iter().map(|topic| topic.partitions.len()).sum::<usize>();
        groups.push(group);
    }
    DescribeShareGroupOffsetsResponse { groups, ..Default::default() }
}

async fn describe(call: &Call, topics: &mut Topics<'_>, asked: AskedGroup) -> Result<Vec<DescribedTopic>, ShareError> {
    let is_of_all = asked.topics.is_none();
    let mut named = Vec::new();
    for topic in asked.topics.into_iter().flatten() {
        named.push((topics.by_name(&topic.topic_name).await, topic.topic_name, topic.partitions));
    }

    let ids: BTreeSet<_> = named.iter().filter_map(|(topic, ..)| Some(topic.as_ref().ok()?.id)).collect();
    let positions = call.session.share_positions(&asked.group_id, &|id| is_of_all || ids.contains(&id)).await?;
    let map = call.session.metadata();
    for topic in positions.keys().filter(|_| is_of_all).filter_map(|id| map.topic_by_id(*id)) {
        named.push((Ok(topic.clone()), topic.name.to_string(), (0..topic.partition_count().cast_signed()).collect()));
    }

    let described = named.into_iter().map(|(topic, topic_name, indexes)| {
        let partition = |partition_index| {
            // As in Kafka, a partition that the group doesn't consume has no offset, and that is no error.
            let mut partition =
                DescribedPartition { partition_index, start_offset: -1, leader_epoch: -1, ..Default::default() };
            match named_log(&topic, partition_index) {
                Ok(log) => match positions.get(&log.topic.id).and_then(|all| all.get(log.index as usize)) {
                    Some(Some(SharePosition { start, lag })) => {
                        partition.start_offset = signed(*start);
                        partition.lag = signed(*lag);
                        partition.leader_epoch = leader_epoch(call, &log.topic, log.index);
                    }
                    Some(None) => partition.error_code = ErrorCode::LEADER_NOT_AVAILABLE,
                    None => {}
                },
                Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {}
                Err(code) => partition.error_code = code,
            }
            partition
        };
        DescribedTopic {
            topic_name,
            topic_id: id_of(call, &topic),
            partitions: indexes.into_iter().map(partition).collect(),
        }
    });
    Ok(described.collect())
}

fn leader_epoch(call: &Call, topic: &TopicState, index: u32) -> i32 {
    topic.partition(index).and_then(|state| topics::leader(call, topic.id, state)).map_or(-1, |(_, epoch)| epoch)
}

fn id_of(call: &Call, topic: &FoundTopic) -> Uuid {
    topic.as_ref().map_or(Uuid::ZERO, |topic| uuid(&call.session.metadata(), topic.id))
}

fn fields(error: &ApiError) -> (ErrorCode, Option<String>) {
    (errors::code(error), Some(errors::message(error)))
}

pub(crate) async fn alter_share_group_offsets(
    call: &Call,
    request: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    let mut topics = Topics::new(call);
    let mut responses = Vec::new();
    let mut moves = BTreeMap::new();
    for asked in request.topics {
        let topic = topics.by_name(&asked.topic_name).await;
        let mut partitions = Vec::new();
        for partition in asked.partitions {
            let offset = u64::try_from(partition.start_offset).map_err(|_| ErrorCode::OFFSET_OUT_OF_RANGE);
            let moved = named_log(&topic, partition.partition_index).and_then(|log| {
                let (_, offsets) = moves.entry(asked.topic_name.clone()).or_insert_with(|| (log.topic, Vec::new()));
                offset.map(|offset| offsets.push((log.index, offset)))
            });
            let error_code = moved.err().unwrap_or(ErrorCode::NONE);
            partitions.push(AlteredPartition {
                partition_index: partition.partition_index,
                error_code,
                error_message: None,
            });
        }
        responses.push(AlteredTopic { topic_id: id_of(call, &topic), topic_name: asked.topic_name, partitions });
    }

    let (names, moves): (Vec<String>, Vec<_>) = moves.into_iter().unzip();
    let outcomes: BTreeMap<_, _> = match call.session.move_share_group(&request.group_id, moves).await {
        Ok(outcomes) => names.into_iter().zip(outcomes).collect(),
        Err(error) => {
            let (error_code, error_message) = failure(&error);
            return AlterShareGroupOffsetsResponse { error_code, error_message, ..Default::default() };
        }
    };

    for topic in &mut responses {
        let Some(Err(error)) = outcomes.get(&topic.topic_name) else { continue };
        let (code, mut message) = fields(error);
        // Only the first partition of a topic gets the error's message, so that the response stays about as small as
        // the request.
        for partition in topic.partitions.iter_mut().filter(|it| it.error_code == ErrorCode::NONE) {
            partition.error_code = code;
            partition.error_message = message.take();
        }
    }
    AlterShareGroupOffsetsResponse { responses, ..Default::default() }
}

pub(crate) async fn delete_share_group_offsets(
    call: &Call,
    request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    let mut topics = Topics::new(call);
    let mut responses = Vec::new();
    let mut ids = Vec::new();
    for topic_name in BTreeSet::from_iter(request.topics.into_iter().map(|topic| topic.topic_name)) {
        let topic = topics.by_name(&topic_name).await;
        ids.extend(topic.iter().map(|topic| topic.id));
        let topic_id = id_of(call, &topic);
        let error_code = topic.err().unwrap_or(ErrorCode::NONE);
        responses.push(DeletedTopic { topic_name, topic_id, error_code, error_message: None });
    }
    let outcomes = match call.session.delete_share_subscriptions(&request.group_id, ids).await {
        Ok(outcomes) => outcomes,
        Err(error) => {
            let (error_code, error_message) = failure(&error);
            return DeleteShareGroupOffsetsResponse { error_code, error_message, ..Default::default() };
        }
    };
    for (topic, outcome) in responses.iter_mut().filter(|it| it.error_code == ErrorCode::NONE).zip(outcomes) {
        if let Err(error) = outcome {
            (topic.error_code, topic.error_message) = fields(&error);
        }
    }
    DeleteShareGroupOffsetsResponse { responses, ..Default::default() }
}
