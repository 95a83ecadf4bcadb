//! JoinGroup, SyncGroup, Heartbeat and LeaveGroup.

use bytes::Bytes;
use quorate_broker::ApiError;
use quorate_broker::groups::{GroupError, JoinOutcome};
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::join_group_response::JoinGroupResponseMember;
use quorate_kafka_wire::messages::leave_group_response::MemberResponse;
use quorate_kafka_wire::messages::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse,
    SyncGroupRequest, SyncGroupResponse,
};
use quorate_model::coordinator::rebalance::{Join, JoinedMember, Leaving, SyncRequest};
use quorate_model::coordinator::{ClassicMember, Committer, Protocol};
use quorate_model::partition::Payload;

use super::group_errors::{group_code, outcome_code, rejected_code};
use crate::call::Call;

/// The first version of JoinGroup that knows `MEMBER_ID_REQUIRED`.
const JOIN_WITH_REQUIRED_ID: i16 = 4;

/// The first version of JoinGroup with `skip_assignment`.
const JOIN_WITH_SKIP: i16 = 9;

/// The first version of LeaveGroup with a list of members.
const LEAVE_WITH_MEMBERS: i16 = 3;

pub(crate) async fn join_group(call: &Call, request: JoinGroupRequest) -> JoinGroupResponse {
    let session_timeout_ms = u32::try_from(request.session_timeout_ms).unwrap_or(0);
    let protocols = request.protocols.into_iter();
    let member = ClassicMember {
        instance_id: request.group_instance_id,
        client_id: call.client_id.clone(),
        client_host: call.client_host(),
        session_timeout_ms,
        rebalance_timeout_ms: u32::try_from(request.rebalance_timeout_ms).unwrap_or(session_timeout_ms),
        protocols: protocols.map(|it| Protocol { name: it.name, metadata: Payload(copied(&it.metadata)) }).collect(),
        assignment: Payload(Bytes::new()),
    };
    let join = Join {
        member_id: request.member_id.clone(),
        protocol_type: request.protocol_type,
        member,
        requires_id: call.version >= JOIN_WITH_REQUIRED_ID,
        can_skip_assignment: call.version >= JOIN_WITH_SKIP,
        initial_delay_ms: call.initial_rebalance_delay_ms,
    };

    let failed =
        |error_code, member_id| JoinGroupResponse { error_code, member_id, protocol_name: None, ..Default::default() };
    match unless_interrupted(call, call.session.join_group(&request.group_id, join)).await {
        Ok(JoinOutcome::Joined(joined)) => {
            let member = |JoinedMember { id, instance_id, metadata }| JoinGroupResponseMember {
                member_id: id,
                group_instance_id: instance_id,
                metadata,
            };
            JoinGroupResponse {
                generation_id: joined.generation,
                protocol_type: Some(joined.protocol_type),
                protocol_name: Some(joined.protocol),
                leader: joined.leader,
                skip_assignment: joined.skip_assignment,
                member_id: joined.member_id,
                members: joined.members.into_iter().map(member).collect(),
                ..Default::default()
            }
        }
        Ok(JoinOutcome::IdRequired(id)) => failed(ErrorCode::MEMBER_ID_REQUIRED, id),
        Err(error) => failed(group_code(&error), request.member_id),
    }
}

pub(crate) async fn sync_group(call: &Call, request: SyncGroupRequest) -> SyncGroupResponse {
    let member_id = request.member_id;
    let instance_id = request.group_instance_id;
    let sync = SyncRequest {
        by: Committer { member_id, instance_id, generation: request.generation_id },
        protocol_type: request.protocol_type,
        protocol: request.protocol_name,
        assignments: request.assignments.into_iter().map(|it| (it.member_id, copied(&it.assignment))).collect(),
    };
    match unless_interrupted(call, call.session.sync_group(&request.group_id, sync)).await {
        Ok(synced) => SyncGroupResponse {
            protocol_type: Some(synced.protocol_type),
            protocol_name: Some(synced.protocol),
            assignment: synced.assignment,
            ..Default::default()
        },
        Err(error) => SyncGroupResponse { error_code: group_code(&error), ..Default::default() },
    }
}

pub(crate) async fn heartbeat(call: &Call, request: HeartbeatRequest) -> HeartbeatResponse {
    let member_id = request.member_id;
    let instance_id = request.group_instance_id;
    let by = Committer { member_id, instance_id, generation: request.generation_id };
    let error_code = outcome_code(&call.session.group_heartbeat(&request.group_id, &by).await);
    HeartbeatResponse { error_code, ..Default::default() }
}

pub(crate) async fn leave_group(call: &Call, request: LeaveGroupRequest) -> LeaveGroupResponse {
    let has_list = call.version >= LEAVE_WITH_MEMBERS;
    let leaving: Vec<Leaving> = if has_list {
        let members = request.members.into_iter();
        members.map(|it| Leaving { member_id: it.member_id, instance_id: it.group_instance_id }).collect()
    } else {
        vec![Leaving { member_id: request.member_id, instance_id: None }]
    };
    let mut codes = match call.session.leave_group(&request.group_id, &leaving).await {
        Ok(outcomes) => outcomes.into_iter().map(|outcome| outcome.map_or_else(rejected_code, |()| ErrorCode::NONE)),
        Err(error) => return LeaveGroupResponse { error_code: group_code(&error), ..Default::default() },
    };
    if !has_list {
        return LeaveGroupResponse { error_code: codes.next().unwrap_or(ErrorCode::NONE), ..Default::default() };
    }
    let member = |(Leaving { member_id, instance_id }, error_code)| MemberResponse {
        member_id,
        group_instance_id: instance_id,
        error_code,
    };
    LeaveGroupResponse { members: leaving.into_iter().zip(codes).map(member).collect(), ..Default::default() }
}

/// Copies bytes that outlive their request. A slice would keep the whole frame in memory.
fn copied(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// Stops waiting for a rebalance when the client is gone or the node drains.
async fn unless_interrupted<T>(
    call: &Call,
    answer: impl Future<Output = Result<T, GroupError>>,
) -> Result<T, GroupError> {
    tokio::select! {
        biased;
        answer = answer => answer,
        () = call.interrupted() => Err(ApiError::draining().into()),
    }
}
