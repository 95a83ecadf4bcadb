//! OffsetCommit, OffsetFetch and OffsetDelete.

use std::collections::BTreeSet;

use quorate_broker::groups::{FetchedOffset, GroupError, OffsetQuery, TopicOffset};
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic};
use quorate_kafka_wire::messages::offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic};
use quorate_kafka_wire::messages::offset_fetch_request::OffsetFetchRequestGroup;
use quorate_kafka_wire::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions, OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
};
use quorate_kafka_wire::messages::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest,
    OffsetFetchResponse,
};
use quorate_model::coordinator::Committer;

use super::group_admin::RESPONSE_BYTES;
use super::group_errors::{commit_code, group_code, outcome_code};
use crate::call::Call;

/// The first version of OffsetCommit that knows `GROUP_ID_NOT_FOUND`.
const COMMIT_WITH_MISSING_GROUP: i16 = 9;

/// The first version of OffsetFetch with an error code for the whole group.
const FETCH_WITH_GROUP_ERROR: i16 = 2;

/// The first version of OffsetFetch that asks for several groups.
const FETCH_BATCHED: i16 = 8;

/// The size that a partition counts for in a response, apart from its metadata.
const PARTITION_BYTES: usize = 64;

/// A topic's name from a request is cut to this length before it is copied for each partition, which limits memory. No
/// valid name is this long, so a cut name matches no topic.
const NAME_BYTES_MAX: usize = 256;

/// The consumer group that holds the offsets for a request's group id. Java's consumers before 2.2 send an empty id if
/// they have no group. It is replaced, because grants, backups and `quorate group` need a name.
pub(super) fn group_or_default(id: &str) -> &str {
    if id.is_empty() { "kafka-no-group" } else { id }
}

pub(crate) async fn offset_commit(call: &Call, mut request: OffsetCommitRequest) -> OffsetCommitResponse {
    let mut offsets = Vec::new();
    for topic in &mut request.topics {
        let name = shortened(&topic.name);
        offsets.extend(topic.partitions.iter_mut().map(|it| TopicOffset {
            topic: name.clone(),
            partition: it.partition_index,
            offset: it.committed_offset,
            leader_epoch: it.committed_leader_epoch,
            metadata: it.committed_metadata.take().unwrap_or_default(),
        }));
    }
    let member_id = request.member_id;
    let instance_id = request.group_instance_id;
    let by = Committer { member_id, instance_id, generation: request.generation_id_or_member_epoch };
    let code = |error: &GroupError| commit_code(error, call.version >= COMMIT_WITH_MISSING_GROUP);
    let (outcomes, of_all) = match call.session.commit_offsets(group_or_default(&request.group_id), by, offsets).await {
        Ok(outcomes) => (outcomes, ErrorCode::NONE),
        Err(error) => (Vec::new(), code(&error)),
    };
    let mut codes = outcomes.iter().map(|outcome| outcome.as_ref().err().map_or(ErrorCode::NONE, code));
    let mut topics = Vec::new();
    for topic in request.topics {
        let partitions = topic.partitions.iter().map(|it| OffsetCommitResponsePartition {
            partition_index: it.partition_index,
            error_code: codes.next().unwrap_or(of_all),
        });
        topics.push(OffsetCommitResponseTopic { partitions: partitions.collect(), name: topic.name });
    }
    OffsetCommitResponse { topics, ..Default::default() }
}

pub(crate) async fn offset_fetch(call: &Call, request: OffsetFetchRequest) -> OffsetFetchResponse {
    let requires_stable = request.require_stable;
    if call.version >= FETCH_BATCHED {
        let groups = fetch_groups(call, request.groups, requires_stable).await;
        return OffsetFetchResponse { groups, ..Default::default() };
    }
    let named =
        request.topics.map(|all| all.into_iter().map(|it| (shortened(&it.name), it.partition_indexes)).collect());
    let query = OffsetQuery { topics: named, member: None, requires_stable };
    let (fetched, error_code) =
        match call.session.fetch_offsets(group_or_default(&request.group_id), query.clone()).await {
            Ok(fetched) => (fetched, ErrorCode::NONE),
            Err(error) if call.version >= FETCH_WITH_GROUP_ERROR => (Vec::new(), group_code(&error)),
            Err(error) => (all_failed(query, &error), ErrorCode::NONE),
        };
    let partition = |it: OffsetFetchResponsePartitions| OffsetFetchResponsePartition {
        partition_index: it.partition_index,
        committed_offset: it.committed_offset,
        committed_leader_epoch: it.committed_leader_epoch,
        metadata: it.metadata,
        error_code: it.error_code,
    };
    let topics = by_topic(fetched).into_iter().map(|topic| OffsetFetchResponseTopic {
        name: topic.name,
        partitions: topic.partitions.into_iter().map(partition).collect(),
    });
    OffsetFetchResponse { topics: topics.collect(), error_code, ..Default::default() }
}

async fn fetch_groups(
    call: &Call,
    groups: Vec<OffsetFetchRequestGroup>,
    requires_stable: bool,
) -> Vec<OffsetFetchResponseGroup> {
    let mut answers = Vec::new();
    let mut bytes = 0;
    let mut seen = BTreeSet::new();
    for OffsetFetchRequestGroup { group_id, member_id, member_epoch, topics } in groups {
        if !seen.insert(group_id.clone()) {
            continue;
        }
        let mut answer = OffsetFetchResponseGroup { group_id, ..Default::default() };
        if bytes >= RESPONSE_BYTES || call.session.deadline().remaining().is_zero() {
            answer.error_code = ErrorCode::COORDINATOR_LOAD_IN_PROGRESS;
        } else {
            let topics =
                topics.map(|all| all.into_iter().map(|it| (shortened(&it.name), it.partition_indexes)).collect());
            let member =
                (member_id.is_some() || member_epoch >= 0).then(|| (member_id.unwrap_or_default(), member_epoch));
            let query = OffsetQuery { topics, member, requires_stable };
            let fetched = call.session.fetch_offsets(group_or_default(&answer.group_id), query).await;
            answer.error_code = outcome_code(&fetched);
            let fetched = fetched.unwrap_or_default();
            bytes += fetched.iter().map(|it| PARTITION_BYTES + it.offset.metadata.len()).sum::<usize>();
            answer.topics = by_topic(fetched);
        }
        answers.push(answer);
    }
    answers
}

/// Repeats the error of a group for each partition of the query.
fn all_failed(query: OffsetQuery, error: &GroupError) -> Vec<FetchedOffset> {
    let mut failed = Vec::new();
    for (topic, partitions) in query.topics.unwrap_or_default() {
        failed.extend(partitions.into_iter().map(|partition| FetchedOffset {
            offset: TopicOffset {
                topic: topic.clone(),
                partition,
                offset: -1,
                leader_epoch: -1,
                metadata: String::new(),
            },
            error: Some(error.clone()),
        }));
    }
    failed
}

fn by_topic(fetched: Vec<FetchedOffset>) -> Vec<OffsetFetchResponseTopics> {
    let mut topics: Vec<OffsetFetchResponseTopics> = Vec::new();
    for FetchedOffset { offset, error } in fetched {
        let partition = OffsetFetchResponsePartitions {
            partition_index: offset.partition,
            committed_offset: offset.offset,
            committed_leader_epoch: offset.leader_epoch,
            metadata: Some(offset.metadata),
            error_code: error.as_ref().map_or(ErrorCode::NONE, group_code),
        };
        match topics.last_mut() {
            Some(topic) if topic.name == offset.topic => topic.partitions.push(partition),
            _ => topics.push(OffsetFetchResponseTopics { name: offset.topic, partitions: vec![partition] }),
        }
    }
    topics
}

pub(crate) async fn offset_delete(call: &Call, request: OffsetDeleteRequest) -> OffsetDeleteResponse {
    let names: Vec<String> = request.topics.iter().map(|topic| shortened(&topic.name)).collect();
    let mut partitions = Vec::new();
    for (topic, name) in request.topics.iter().zip(&names) {
        partitions.extend(topic.partitions.iter().map(|it| (name.as_str(), it.partition_index)));
    }
    let outcomes = match call.session.delete_offsets(&request.group_id, &partitions).await {
        Ok(outcomes) => outcomes,
        Err(error) => return OffsetDeleteResponse { error_code: group_code(&error), ..Default::default() },
    };
    let mut codes = outcomes.iter().map(outcome_code);
    let mut topics = Vec::new();
    for topic in request.topics {
        let partitions = topic.partitions.iter().zip(&mut codes);
        let partitions = partitions
            .map(|(it, error_code)| OffsetDeleteResponsePartition { partition_index: it.partition_index, error_code });
        topics.push(OffsetDeleteResponseTopic { partitions: partitions.collect(), name: topic.name });
    }
    OffsetDeleteResponse { topics, ..Default::default() }
}

fn shortened(name: &str) -> String {
    name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned()
}
