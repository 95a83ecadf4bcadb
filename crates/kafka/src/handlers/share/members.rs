//! ShareGroupHeartbeat and ShareGroupDescribe.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_broker::kafka_share::{ShareHeartbeat, ShareMember, ShareMembers};
use quorate_broker::limits::SHARE_HEARTBEAT;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::{
    ShareGroupDescribeRequest, ShareGroupDescribeResponse, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
    share_group_describe_response as described, share_group_heartbeat_response as answered,
};

use super::failure;
use crate::call::Call;
use crate::handlers::group_admin::{RESPONSE_BYTES, authorized_operations, distinct};
use crate::topics::uuid;

/// The time between the heartbeats of a member whose assignment is incomplete, because the subscription behind one of
/// its topics doesn't exist yet.
const INCOMPLETE_HEARTBEAT: Duration = Duration::from_secs(1);

/// The size that a member, and each of its topics, counts for in a response.
const DESCRIBED_BYTES: usize = 512;

pub(crate) async fn share_group_heartbeat(
    call: &Call,
    request: ShareGroupHeartbeatRequest,
) -> ShareGroupHeartbeatResponse {
    let beat = ShareHeartbeat {
        member_id: request.member_id.clone(),
        epoch: request.member_epoch,
        rack_id: request.rack_id.filter(|rack| !rack.is_empty()),
        client_id: call.client_id.clone(),
        client_host: call.client_host(),
        topics: request.subscribed_topic_names.map(BTreeSet::from_iter),
    };
    let assignment = match call.session.share_heartbeat(&request.group_id, beat).await {
        Ok(assignment) => assignment,
        Err(error) => {
            let (error_code, error_message) = failure(&error);
            return ShareGroupHeartbeatResponse { error_code, error_message, ..Default::default() };
        }
    };
    let map = call.session.metadata();
    let interval = if assignment.is_incomplete { INCOMPLETE_HEARTBEAT } else { SHARE_HEARTBEAT };
    let topic = |(id, count)| answered::TopicPartitions { topic_id: uuid(&map, id), partitions: indexes(count) };
    ShareGroupHeartbeatResponse {
        member_id: Some(request.member_id),
        member_epoch: assignment.epoch,
        heartbeat_interval_ms: i32::try_from(interval.as_millis()).unwrap_or(i32::MAX),
        assignment: assignment
            .assigned
            .map(|all| answered::Assignment { topic_partitions: all.into_iter().map(topic).collect() }),
        ..Default::default()
    }
}

pub(crate) async fn share_group_describe(
    call: &Call,
    request: ShareGroupDescribeRequest,
) -> ShareGroupDescribeResponse {
    let mut groups = Vec::new();
    let mut bytes = 0;
    for group_id in distinct(request.group_ids) {
        let mut group = described::DescribedGroup { group_id, ..Default::default() };
        if bytes >= RESPONSE_BYTES || call.session.deadline().remaining().is_zero() {
            group.error_code = ErrorCode::COORDINATOR_LOAD_IN_PROGRESS;
        } else {
            match call.session.describe_share_group(&group.group_id).await {
                Ok(members) => fill(call, &mut group, members, &mut bytes),
                Err(error) => (group.error_code, group.error_message) = failure(&error),
            }
        }
        if request.include_authorized_operations && group.error_code == ErrorCode::NONE {
            group.authorized_operations = authorized_operations(call, &group.group_id);
        }
        groups.push(group);
    }
    ShareGroupDescribeResponse { groups, ..Default::default() }
}

/// Describes a share group's members, and adds their size to `bytes`. Every member is assigned all partitions, so the
/// description can be large. Once `bytes` has reached the limit of a response, members are listed without their topics.
fn fill(call: &Call, group: &mut described::DescribedGroup, members: ShareMembers, bytes: &mut usize) {
    let map = call.session.metadata();
    members.state_name().clone_into(&mut group.group_state);
    "simple".clone_into(&mut group.assignor_name);
    group.group_epoch = members.epoch;
    group.assignment_epoch = members.epoch;
    for (member_id, ShareMember { epoch, rack_id, client_id, client_host, topics, assigned }) in members.members {
        let mut member =
            described::Member { member_id, rack_id, member_epoch: epoch, client_id, client_host, ..Default::default() };
        if *bytes < RESPONSE_BYTES {
            *bytes += DESCRIBED_BYTES * (1 + topics.len())
                + assigned.values().map(|count| 4 * *count as usize).sum::<usize>();
            member.subscribed_topic_names = topics.iter().cloned().collect();
            let assigned = assigned.into_iter().filter_map(|(id, count)| {
                let topic_name = map.topic_by_id(id)?.name.to_string();
                Some(described::TopicPartitions { topic_id: uuid(&map, id), topic_name, partitions: indexes(count) })
            });
            member.assignment.topic_partitions = assigned.collect();
        }
        group.members.push(member);
    }
}

fn indexes(count: u32) -> Vec<i32> {
    (0..count.cast_signed()).collect()
}
