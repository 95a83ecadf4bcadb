//! DescribeGroups, ListGroups and DeleteGroups.

use std::collections::BTreeSet;

use quorate_broker::groups;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::delete_groups_response::DeletableGroupResult;
use quorate_kafka_wire::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use quorate_kafka_wire::messages::list_groups_response::ListedGroup;
use quorate_kafka_wire::messages::{
    DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, ListGroupsRequest,
    ListGroupsResponse,
};
use quorate_model::access::Permission;

use super::group_errors::{coordinator_code, group_code, outcome_code};
use crate::call::Call;

/// Once a response has this size, its remaining groups get an error on which clients ask again.
pub(super) const RESPONSE_BYTES: usize = 16 << 20;

/// The size that a member counts for in a response, apart from its metadata and assignment.
const MEMBER_BYTES: usize = 256;

/// The bits of Kafka's ACL operations READ, DELETE and DESCRIBE, and the permissions that they stand for.
const OPERATIONS: [(i32, Permission); 3] = [
    (1 << 3, Permission::SubscriptionsConsume),
    (1 << 6, Permission::SubscriptionsDelete),
    (1 << 8, Permission::SubscriptionsGet),
];

pub(crate) async fn describe_groups(call: &Call, request: DescribeGroupsRequest) -> DescribeGroupsResponse {
    let mut groups = Vec::new();
    let mut bytes = 0;
    for group_id in distinct(request.groups) {
        let mut group = DescribedGroup { group_id, ..Default::default() };
        if bytes >= RESPONSE_BYTES || call.session.deadline().remaining().is_zero() {
            group.error_code = ErrorCode::COORDINATOR_LOAD_IN_PROGRESS;
        } else {
            match call.session.describe_classic_group(&group.group_id).await {
                Ok(Some(described)) => fill(&mut group, described),
                Ok(None) => "Dead".clone_into(&mut group.group_state),
                Err(error) => group.error_code = group_code(&error),
            }
        }
        if request.include_authorized_operations && group.error_code == ErrorCode::NONE {
            group.authorized_operations = authorized_operations(call, &group.group_id);
        }
        let sizes = group.members.iter().map(|it| MEMBER_BYTES + it.member_metadata.len() + it.member_assignment.len());
        bytes += sizes.sum::<usize>();
        groups.push(group);
    }
    DescribeGroupsResponse { groups, ..Default::default() }
}

fn fill(answer: &mut DescribedGroup, groups::DescribedGroup { state, group }: groups::DescribedGroup) {
    for (member_id, member) in group.members {
        answer.members.push(DescribedGroupMember {
            member_id,
            member_metadata: member.metadata(&group.protocol).cloned().unwrap_or_default(),
            member_assignment: member.assignment.0,
            group_instance_id: member.instance_id,
            client_id: member.client_id,
            client_host: member.client_host,
        });
    }
    answer.group_state = state.to_owned();
    answer.protocol_type = group.protocol_type;
    answer.protocol_data = group.protocol;
}

/// The caller's permissions on a group, as a set of Kafka's ACL operations.
pub(super) fn authorized_operations(call: &Call, group: &str) -> i32 {
    OPERATIONS.iter().filter(|(_, permission)| call.session.may(*permission, group)).map(|(bit, _)| bit).sum()
}

pub(crate) async fn list_groups(call: &Call, request: ListGroupsRequest) -> ListGroupsResponse {
    let all = match call.session.list_local_groups().await {
        Ok(all) => all,
        Err(error) => {
            // Clients retry ListGroups only on the codes for an unavailable or loading coordinator.
            let code = Some(coordinator_code(&error)).filter(|code| *code != ErrorCode::NOT_COORDINATOR);
            let error_code = code.unwrap_or(ErrorCode::COORDINATOR_NOT_AVAILABLE);
            return ListGroupsResponse { error_code, ..Default::default() };
        }
    };
    let lowercase = |names: &[String]| names.iter().map(|it| it.trim().to_lowercase()).collect::<BTreeSet<_>>();
    let states = lowercase(&request.states_filter);
    let types = lowercase(&request.types_filter);
    let passes = |filter: &BTreeSet<String>, name: &str| filter.is_empty() || filter.contains(&name.to_lowercase());
    let listed = all.into_iter().map(|group| ListedGroup {
        group_id: group.id,
        protocol_type: group.protocol_type,
        group_state: group.state.to_owned(),
        group_type: group.group_type.to_owned(),
    });
    let groups = listed.filter(|it| passes(&states, &it.group_state) && passes(&types, &it.group_type)).collect();
    ListGroupsResponse { groups, ..Default::default() }
}

pub(crate) async fn delete_groups(call: &Call, request: DeleteGroupsRequest) -> DeleteGroupsResponse {
    let mut results = Vec::new();
    for group_id in distinct(request.groups_names) {
        let error_code = if call.session.deadline().remaining().is_zero() {
            ErrorCode::COORDINATOR_LOAD_IN_PROGRESS
        } else {
            outcome_code(&call.session.delete_local_group(&group_id).await)
        };
        results.push(DeletableGroupResult { group_id, error_code });
    }
    DeleteGroupsResponse { results, ..Default::default() }
}

/// Drops repeated ids, and keeps the order.
pub(super) fn distinct(mut ids: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    ids.retain(|id| seen.insert(id.clone()));
    ids
}
