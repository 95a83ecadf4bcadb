//! ConsumerGroupHeartbeat and ConsumerGroupDescribe: the consumer protocol of KIP-848.

use std::collections::BTreeSet;

use quorate_broker::HeartbeatError;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse, consumer_group_describe_response as described,
    consumer_group_heartbeat_request as asked, consumer_group_heartbeat_response as answered,
};
use quorate_model::coordinator::GroupRejected;
use quorate_model::coordinator::consumer::{
    Assignor, ConsumerGroup, Heartbeat, HeartbeatRefused, Partitions, RESTART_EPOCH,
};
use quorate_model::{ClusterMap, PartitionId, TopicId};

use super::group_admin::authorized_operations;
use crate::call::Call;
use crate::errors;
use crate::topics::{topic_id, uuid};

/// The time between the heartbeats of a member that has all its assigned partitions. A rebalance may wait this long
/// until such a member learns of it.
const HEARTBEAT_MS: u32 = 3_000;

/// The time between the heartbeats of a member that has yet to give up or to receive partitions.
const RECONCILING_HEARTBEAT_MS: u32 = 500;

/// Once the consumer groups in a response have this size, its remaining groups get an error on which the client asks
/// again.
const DESCRIBED_BYTES_MAX: usize = 8 << 20;

/// `MemberType` of a member that uses this protocol.
const CONSUMER_MEMBER: i8 = 1;

pub(crate) async fn consumer_group_heartbeat(
    call: &Call,
    request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    let failed = |error_code, text| ConsumerGroupHeartbeatResponse {
        error_code,
        error_message: Some(text),
        ..ConsumerGroupHeartbeatResponse::default()
    };
    let assignor = request.server_assignor.as_deref().map(Assignor::from_name);
    if assignor == Some(None) {
        return failed(ErrorCode::UNSUPPORTED_ASSIGNOR, "the assignors are `uniform` and `range`".to_owned());
    }

    let map = call.session.metadata();
    let owned = request.topic_partitions.map(|topics| owned_partitions(&map, topics));
    let mut beat = Heartbeat {
        member_id: request.member_id,
        epoch: request.member_epoch,
        instance_id: request.instance_id,
        rack_id: request.rack_id.filter(|rack| !rack.is_empty()),
        client_id: call.client_id.clone(),
        client_host: call.client_host(),
        session_timeout_ms: call.consumer_session_timeout_ms,
        rebalance_timeout_ms: request.rebalance_timeout_ms.try_into().ok(),
        names: request.subscribed_topic_names.map(BTreeSet::from_iter),
        regex: request.subscribed_topic_regex,
        matched: None,
        outdated_members: Vec::new(),
        assignor: assignor.flatten(),
        owned,
    };

    let progress = match call.session.consumer_heartbeat(&request.group_id, &mut beat).await {
        Ok(progress) => progress,
        Err(HeartbeatError::Api(error)) => return failed(errors::group_code(&error), errors::message(&error)),
        Err(error) => return failed(code(&error), error.to_string()),
    };

    let interval_ms = if progress.is_reconciling { RECONCILING_HEARTBEAT_MS } else { HEARTBEAT_MS };
    let assignment = progress.assigned.map(|assigned| {
        let topic = |(topic, partitions)| answered::TopicPartitions { topic_id: uuid(&map, topic), partitions };
        answered::Assignment { topic_partitions: by_topic(&assigned).into_iter().map(topic).collect() }
    });
    ConsumerGroupHeartbeatResponse {
        member_id: Some(beat.member_id),
        member_epoch: progress.epoch,
        heartbeat_interval_ms: interval_ms.min(call.consumer_session_timeout_ms / 3).cast_signed(),
        assignment,
        ..ConsumerGroupHeartbeatResponse::default()
    }
}

/// Converts the partitions that a member reports as its own. Other clusters' topics and negative indexes are left out.
fn owned_partitions(map: &ClusterMap, topics: Vec<asked::TopicPartitions>) -> Partitions {
    let known = topics.into_iter().filter_map(|it| Some((topic_id(map, it.topic_id)?, it.partitions)));
    let partitions = known.flat_map(|(topic, indexes)| {
        indexes.into_iter().filter_map(move |index| Some(PartitionId::new(topic, index.try_into().ok()?)))
    });
    partitions.collect()
}

fn code(error: &HeartbeatError) -> ErrorCode {
    match error {
        HeartbeatError::Api(error) => errors::group_code(error),
        HeartbeatError::Refused(HeartbeatRefused::UnknownMember) => ErrorCode::UNKNOWN_MEMBER_ID,
        HeartbeatError::Refused(HeartbeatRefused::FencedEpoch { .. }) => ErrorCode::FENCED_MEMBER_EPOCH,
        HeartbeatError::Refused(HeartbeatRefused::FencedInstance) => ErrorCode::FENCED_INSTANCE_ID,
        HeartbeatError::Refused(HeartbeatRefused::UnreleasedInstance) => ErrorCode::UNRELEASED_INSTANCE_ID,
        HeartbeatError::Refused(HeartbeatRefused::TooManyMembers | HeartbeatRefused::TooLarge(_)) => {
            ErrorCode::GROUP_MAX_SIZE_REACHED
        }
        // The group still has classic members. The client retries until they have left, so a rolling switch works.
        HeartbeatError::Rejected(GroupRejected::OtherProtocol) => ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
        HeartbeatError::Rejected(GroupRejected::NotFound) => ErrorCode::GROUP_ID_NOT_FOUND,
        HeartbeatError::Rejected(_) => ErrorCode::COORDINATOR_NOT_AVAILABLE,
        HeartbeatError::TopicDenied(_) => ErrorCode::TOPIC_AUTHORIZATION_FAILED,
        HeartbeatError::InvalidRegex(_) => ErrorCode::INVALID_REGULAR_EXPRESSION,
    }
}

pub(crate) async fn consumer_group_describe(
    call: &Call,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let mut groups = Vec::new();
    let mut seen = BTreeSet::new();
    let mut bytes = 0;
    for id in request.group_ids.iter().filter(|id| seen.insert(*id)) {
        let failed = |error_code, error_message| described::DescribedGroup {
            error_code,
            error_message,
            group_id: id.clone(),
            ..Default::default()
        };
        if bytes > DESCRIBED_BYTES_MAX || call.session.deadline().remaining().is_zero() {
            groups.push(failed(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS, None));
            continue;
        }
        groups.push(match call.session.describe_consumer_group(id).await {
            Ok(Some(group)) => {
                bytes += group.bytes();
                let mut described = describe(id, &group, &call.session.metadata());
                if request.include_authorized_operations {
                    described.authorized_operations = authorized_operations(call, id);
                }
                described
            }
            // On this code, tools ask again with DescribeGroups, which describes classic groups.
            Ok(None) => failed(ErrorCode::GROUP_ID_NOT_FOUND, Some("no such group uses this protocol".to_owned())),
            Err(error) => failed(errors::group_code(&error), Some(errors::message(&error))),
        });
    }
    ConsumerGroupDescribeResponse { groups, ..ConsumerGroupDescribeResponse::default() }
}

fn describe(id: &str, group: &ConsumerGroup, map: &ClusterMap) -> described::DescribedGroup {
    let assignment = |partitions: &Partitions| {
        let topics = by_topic(partitions).into_iter().filter_map(|(topic, partitions)| {
            let topic_name = map.topic_by_id(topic)?.name.to_string();
            Some(described::TopicPartitions { topic_id: uuid(map, topic), topic_name, partitions })
        });
        described::Assignment { topic_partitions: topics.collect() }
    };
    let members = group.members().map(|(id, member)| described::Member {
        member_id: id.to_owned(),
        instance_id: member.instance_id.clone(),
        rack_id: member.rack_id.clone(),
        member_epoch: member.epoch,
        client_id: member.client_id.clone(),
        client_host: member.client_host.clone(),
        subscribed_topic_names: member.subscription.names.iter().cloned().collect(),
        subscribed_topic_regex: Some(member.subscription.regex.clone()).filter(|regex| !regex.is_empty()),
        // A static member that has stopped is shown with its target assignment, which it gets back when it returns.
        assignment: assignment(if member.epoch == RESTART_EPOCH { &member.target } else { &member.assigned }),
        target_assignment: assignment(&member.target),
        member_type: CONSUMER_MEMBER,
    });
    described::DescribedGroup {
        group_id: id.to_owned(),
        group_state: group.state_name().to_owned(),
        group_epoch: group.epoch(),
        assignment_epoch: group.epoch(),
        assignor_name: group.assignor().name().to_owned(),
        members: members.collect(),
        ..Default::default()
    }
}

fn by_topic(partitions: &Partitions) -> Vec<(TopicId, Vec<i32>)> {
    let mut topics: Vec<(TopicId, Vec<i32>)> = Vec::new();
    for partition in partitions {
        match topics.last_mut() {
            Some((topic, indexes)) if *topic == partition.topic => indexes.push(partition.index.cast_signed()),
            _ => topics.push((partition.topic, vec![partition.index.cast_signed()])),
        }
    }
    topics
}
