//! Requests that are always refused. Their APIs are offered all the same, because some clients send them regardless,
//! and would otherwise see only a closed connection. The error code is the one that Java's client reports for an API
//! that isn't offered.
//!
//! Each response has a result for every item of its request, because Java's client would otherwise report the missing
//! result instead of the error.

use std::collections::BTreeSet;
use std::future::ready;

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::alter_client_quotas_response::{EntityData, EntryData};
use quorate_kafka_wire::messages::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use quorate_kafka_wire::messages::alter_replica_log_dirs_response::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult,
};
use quorate_kafka_wire::messages::alter_user_scram_credentials_response::AlterUserScramCredentialsResult;
use quorate_kafka_wire::messages::create_acls_response::AclCreationResult;
use quorate_kafka_wire::messages::delete_acls_response::DeleteAclsFilterResult;
use quorate_kafka_wire::messages::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, AlterPartitionReassignmentsRequest,
    AlterPartitionReassignmentsResponse, AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse,
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, CreateAclsRequest, CreateAclsResponse,
    DeleteAclsRequest, DeleteAclsResponse, DescribeClientQuotasRequest, DescribeClientQuotasResponse,
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
};

use crate::call::Call;

const REFUSED: ErrorCode = ErrorCode::UNSUPPORTED_VERSION;

pub(super) const NO_ACLS: &str = "this cluster has grants instead of ACLs; see `quorate access`";
const NO_CLIENT_QUOTAS: &str = "this cluster has quotas of its own; see `quorate access quota`";
const NO_SCRAM_USERS: &str = "this cluster keeps SCRAM passwords with its keys; see `quorate access password`";
const NO_REASSIGNMENTS: &str = "this cluster places replicas itself; `quorate partition move` moves one";

pub(crate) fn create_acls(_: &Call, request: CreateAclsRequest) -> impl Future<Output = CreateAclsResponse> + use<> {
    let refusal = |_| AclCreationResult { error_code: REFUSED, error_message: Some(NO_ACLS.to_owned()) };
    ready(CreateAclsResponse { results: request.creations.into_iter().map(refusal).collect(), ..Default::default() })
}

pub(crate) fn delete_acls(_: &Call, request: DeleteAclsRequest) -> impl Future<Output = DeleteAclsResponse> + use<> {
    let refusal = |_| DeleteAclsFilterResult {
        error_code: REFUSED,
        error_message: Some(NO_ACLS.to_owned()),
        matching_acls: Vec::new(),
    };
    ready(DeleteAclsResponse {
        filter_results: request.filters.into_iter().map(refusal).collect(),
        ..Default::default()
    })
}

pub(crate) fn alter_partition_reassignments(
    _: &Call,
    request: AlterPartitionReassignmentsRequest,
) -> impl Future<Output = AlterPartitionReassignmentsResponse> + use<> {
    let refusal =
        |partition_index| ReassignablePartitionResponse { partition_index, error_code: REFUSED, error_message: None };
    let responses = request.topics.into_iter().map(|topic| ReassignableTopicResponse {
        partitions: topic.partitions.iter().map(|it| refusal(it.partition_index)).collect(),
        name: topic.name,
    });
    ready(AlterPartitionReassignmentsResponse {
        error_code: REFUSED,
        error_message: Some(NO_REASSIGNMENTS.to_owned()),
        responses: responses.collect(),
        ..Default::default()
    })
}

/// Refuses the request with only a code, because its response has no field for a message.
pub(crate) fn alter_replica_log_dirs(
    _: &Call,
    request: AlterReplicaLogDirsRequest,
) -> impl Future<Output = AlterReplicaLogDirsResponse> + use<> {
    let refusal = |partition_index| AlterReplicaLogDirPartitionResult { partition_index, error_code: REFUSED };
    let topics = request.dirs.into_iter().flat_map(|directory| directory.topics);
    let results = topics.map(|topic| AlterReplicaLogDirTopicResult {
        topic_name: topic.name,
        partitions: topic.partitions.into_iter().map(refusal).collect(),
    });
    ready(AlterReplicaLogDirsResponse { results: results.collect(), ..Default::default() })
}

pub(crate) fn describe_client_quotas(
    _: &Call,
    _: DescribeClientQuotasRequest,
) -> impl Future<Output = DescribeClientQuotasResponse> + use<> {
    let error_message = Some(NO_CLIENT_QUOTAS.to_owned());
    ready(DescribeClientQuotasResponse { error_code: REFUSED, error_message, ..Default::default() })
}

pub(crate) fn alter_client_quotas(
    _: &Call,
    request: AlterClientQuotasRequest,
) -> impl Future<Output = AlterClientQuotasResponse> + use<> {
    let entries = request.entries.into_iter().map(|entry| {
        let entity =
            entry.entity.into_iter().map(|it| EntityData { entity_type: it.entity_type, entity_name: it.entity_name });
        EntryData { error_code: REFUSED, error_message: Some(NO_CLIENT_QUOTAS.to_owned()), entity: entity.collect() }
    });
    ready(AlterClientQuotasResponse { entries: entries.collect(), ..Default::default() })
}

pub(crate) fn describe_user_scram_credentials(
    _: &Call,
    _: DescribeUserScramCredentialsRequest,
) -> impl Future<Output = DescribeUserScramCredentialsResponse> + use<> {
    let error_message = Some(NO_SCRAM_USERS.to_owned());
    ready(DescribeUserScramCredentialsResponse { error_code: REFUSED, error_message, ..Default::default() })
}

/// As in Kafka, a user has one result, also if the request changes several of its mechanisms.
pub(crate) fn alter_user_scram_credentials(
    _: &Call,
    request: AlterUserScramCredentialsRequest,
) -> impl Future<Output = AlterUserScramCredentialsResponse> + use<> {
    let deleted = request.deletions.into_iter().map(|it| it.name);
    let users: BTreeSet<String> = deleted.chain(request.upsertions.into_iter().map(|it| it.name)).collect();
    let refusal = |user| AlterUserScramCredentialsResult {
        user,
        error_code: REFUSED,
        error_message: Some(NO_SCRAM_USERS.to_owned()),
    };
    ready(AlterUserScramCredentialsResponse { results: users.into_iter().map(refusal).collect(), ..Default::default() })
}
