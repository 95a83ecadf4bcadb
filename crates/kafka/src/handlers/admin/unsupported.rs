//! Requests that are only refused. Some clients send them although a node doesn't offer them, and would then see only
//! a closed connection. The code is the one that Java's client reports for an API that isn't offered.

use std::future::ready;

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::create_acls_response::AclCreationResult;
use quorate_kafka_wire::messages::delete_acls_response::DeleteAclsFilterResult;
use quorate_kafka_wire::messages::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, CreateAclsRequest, CreateAclsResponse,
    DeleteAclsRequest, DeleteAclsResponse,
};

use crate::call::Call;

const REFUSED: ErrorCode = ErrorCode::UNSUPPORTED_VERSION;

pub(super) const NO_ACLS: &str = "this cluster has grants instead of ACLs; see `quorate access`";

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
    _: AlterPartitionReassignmentsRequest,
) -> impl Future<Output = AlterPartitionReassignmentsResponse> + use<> {
    let error_message = Some("this cluster places replicas itself; `quorate partition move` moves one".to_owned());
    ready(AlterPartitionReassignmentsResponse { error_code: REFUSED, error_message, ..Default::default() })
}
