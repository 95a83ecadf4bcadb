//! Finds the handler of a request.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_kafka_wire::{
    Api, DecodeError, ErrorCode, Field, Frame, Request, Response, decode_request, encode_response,
};

use crate::call::Call;
use crate::handlers;

/// A response of any API.
pub(crate) struct Answer {
    /// The first error in the response.
    pub(crate) error: ErrorCode,
    /// Encodes the response, given the request's correlation id and the throttle time in milliseconds.
    encoder: Box<dyn FnOnce(i32, i32) -> Frame + Send>,
}

impl Answer {
    pub(crate) fn of<R: Request>(version: i16, mut response: R::Response) -> Self {
        let error = response.first_error();
        let encoder = move |correlation_id, throttle_ms| {
            response.set_throttle_ms(throttle_ms);
            encode_response::<R>(version, correlation_id, &response)
        };
        Self { error, encoder: Box::new(encoder) }
    }

    pub(crate) fn encode(self, correlation_id: i32, throttle: Duration) -> Frame {
        (self.encoder)(correlation_id, i32::try_from(throttle.as_millis()).unwrap_or(i32::MAX))
    }
}

/// Whether clients send an API's requests to a partition's leader. Another node must refuse them: a client whose
/// requests were forwarded would never look for the leader.
pub(crate) fn is_for_leader(api: Api) -> bool {
    use Api::{DeleteRecords, DescribeProducers, Fetch, ListOffsets, OffsetForLeaderEpoch, Produce};
    matches!(api, Produce | Fetch | ListOffsets | OffsetForLeaderEpoch | DeleteRecords | DescribeProducers)
        || matches!(api, Api::ShareFetch | Api::ShareAcknowledge)
}

/// Decodes a request, and returns the work that answers it. `None` for the APIs that the connection serves itself.
#[expect(clippy::too_many_lines, reason = "a flat table of APIs and their handlers")]
pub(crate) fn start(api: Api, call: &Call, body: Bytes) -> Option<Result<BoxFuture<'_, Answer>, DecodeError>> {
    Some(match api {
        Api::ApiVersions | Api::SaslHandshake | Api::SaslAuthenticate | Api::Produce => return None,
        Api::Fetch => run(call, body, handlers::fetch),
        Api::ListOffsets => run(call, body, handlers::list_offsets),
        Api::Metadata => run(call, body, handlers::metadata),
        Api::OffsetCommit => run(call, body, handlers::offset_commit),
        Api::OffsetFetch => run(call, body, handlers::offset_fetch),
        Api::FindCoordinator => run(call, body, handlers::find_coordinator),
        Api::JoinGroup => run(call, body, handlers::join_group),
        Api::Heartbeat => run(call, body, handlers::heartbeat),
        Api::LeaveGroup => run(call, body, handlers::leave_group),
        Api::SyncGroup => run(call, body, handlers::sync_group),
        Api::DescribeGroups => run(call, body, handlers::describe_groups),
        Api::ListGroups => run(call, body, handlers::list_groups),
        Api::CreateTopics => run(call, body, handlers::create_topics),
        Api::DeleteTopics => run(call, body, handlers::delete_topics),
        Api::DeleteRecords => run(call, body, handlers::delete_records),
        Api::InitProducerId => run(call, body, handlers::init_producer_id),
        Api::OffsetForLeaderEpoch => run(call, body, handlers::offset_for_leader_epoch),
        Api::AddPartitionsToTxn => run(call, body, handlers::add_partitions_to_txn),
        Api::AddOffsetsToTxn => run(call, body, handlers::add_offsets_to_txn),
        Api::EndTxn => run(call, body, handlers::end_txn),
        Api::TxnOffsetCommit => run(call, body, handlers::txn_offset_commit),
        Api::DescribeAcls => run(call, body, handlers::describe_acls),
        Api::CreateAcls => run(call, body, handlers::create_acls),
        Api::DeleteAcls => run(call, body, handlers::delete_acls),
        Api::ElectLeaders => run(call, body, handlers::elect_leaders),
        Api::AlterPartitionReassignments => run(call, body, handlers::alter_partition_reassignments),
        Api::AlterReplicaLogDirs => run(call, body, handlers::alter_replica_log_dirs),
        Api::DescribeClientQuotas => run(call, body, handlers::describe_client_quotas),
        Api::AlterClientQuotas => run(call, body, handlers::alter_client_quotas),
        Api::DescribeUserScramCredentials => run(call, body, handlers::describe_user_scram_credentials),
        Api::AlterUserScramCredentials => run(call, body, handlers::alter_user_scram_credentials),
        Api::DescribeConfigs => run(call, body, handlers::describe_configs),
        Api::AlterConfigs => run(call, body, handlers::alter_configs),
        Api::DescribeLogDirs => run(call, body, handlers::describe_log_dirs),
        Api::CreatePartitions => run(call, body, handlers::create_partitions),
        Api::DeleteGroups => run(call, body, handlers::delete_groups),
        Api::IncrementalAlterConfigs => run(call, body, handlers::incremental_alter_configs),
        Api::ListPartitionReassignments => run(call, body, handlers::list_partition_reassignments),
        Api::OffsetDelete => run(call, body, handlers::offset_delete),
        Api::DescribeCluster => run(call, body, handlers::describe_cluster),
        Api::DescribeProducers => run(call, body, handlers::describe_producers),
        Api::DescribeTransactions => run(call, body, handlers::describe_transactions),
        Api::ListTransactions => run(call, body, handlers::list_transactions),
        Api::ConsumerGroupHeartbeat => run(call, body, handlers::consumer_group_heartbeat),
        Api::ConsumerGroupDescribe => run(call, body, handlers::consumer_group_describe),
        Api::ShareGroupHeartbeat => run(call, body, handlers::share_group_heartbeat),
        Api::ShareGroupDescribe => run(call, body, handlers::share_group_describe),
        Api::ShareFetch => run(call, body, handlers::share_fetch),
        Api::ShareAcknowledge => run(call, body, handlers::share_acknowledge),
        Api::DescribeShareGroupOffsets => run(call, body, handlers::describe_share_group_offsets),
        Api::AlterShareGroupOffsets => run(call, body, handlers::alter_share_group_offsets),
        Api::DeleteShareGroupOffsets => run(call, body, handlers::delete_share_group_offsets),
    })
}

fn run<'a, R: Request, F: Future<Output = R::Response> + Send + 'a>(
    call: &'a Call,
    body: Bytes,
    handler: impl FnOnce(&'a Call, R) -> F,
) -> Result<BoxFuture<'a, Answer>, DecodeError> {
    let version = call.version;
    Ok(handler(call, decode_request(version, body)?).map(move |response| Answer::of::<R>(version, response)).boxed())
}
