//! DescribeCluster, and the parts of the cluster that Metadata reports too.

use std::time::Duration;

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::describe_cluster_response::DescribeClusterBroker;
use quorate_kafka_wire::messages::{DescribeClusterRequest, DescribeClusterResponse};
use quorate_model::access::Permission;
use quorate_model::{ClusterMap, GroupId};

use crate::call::Call;
use crate::errors;
use crate::topics::{self, Endpoint};

/// The `endpoint_type` that asks for brokers. Kafka's other type asks for controllers, which Quorate doesn't have.
const BROKERS: i8 = 1;

/// For how long a silent node stays in the list of brokers. librdkafka drops its handle of a broker that isn't listed,
/// and a transaction then waits for minutes for a coordinator on that broker. Kafka lists a silent broker for 9 s.
const SILENT_NODE_LISTED: Duration = Duration::from_secs(10);

/// Kafka's ACL operations, by their bit in a set of authorized operations.
#[derive(Clone, Copy)]
pub(super) enum Operation {
    Read = 3,
    Write = 4,
    Create = 5,
    Delete = 6,
    Alter = 7,
    Describe = 8,
    ClusterAction = 9,
    DescribeConfigs = 10,
    AlterConfigs = 11,
    IdempotentWrite = 12,
}

pub(crate) async fn describe_cluster(call: &Call, request: DescribeClusterRequest) -> DescribeClusterResponse {
    let failed = |error_code, message| DescribeClusterResponse {
        error_code,
        error_message: Some(message),
        ..Default::default()
    };
    if request.endpoint_type != BROKERS {
        let text = "every node is a broker: use bootstrap.servers, not bootstrap.controllers";
        return failed(ErrorCode::MISMATCHED_ENDPOINT_TYPE, text.to_owned());
    }
    let map = match call.session.discover().await {
        Ok(map) => map,
        Err(error) => return failed(ErrorCode::CLUSTER_AUTHORIZATION_FAILED, errors::message(&error)),
    };
    let broker =
        |Endpoint { node_id, host, port, rack }| DescribeClusterBroker { broker_id: node_id, host, port, rack };
    let mut response = DescribeClusterResponse {
        cluster_id: topics::cluster_id(&map),
        controller_id: controller(call),
        brokers: brokers(call, &map).map(broker).collect(),
        ..Default::default()
    };
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = cluster_operations(call);
    }
    response
}

/// The endpoints of the nodes. Like Kafka, this omits nodes that have been down for a while, so that clients don't try
/// them.
pub(super) fn brokers(call: &Call, map: &ClusterMap) -> impl Iterator<Item = Endpoint> {
    let listed = map.nodes.keys().filter(|node| call.session.was_reachable_within(**node, SILENT_NODE_LISTED));
    listed.filter_map(|node| topics::endpoint(call, map, *node))
}

/// The broker id to which clients send administrative requests: the leader of the metadata group, or this node if no
/// leader is known. Any node accepts these requests.
pub(super) fn controller(call: &Call) -> i32 {
    let leader = call.session.known_leader(GroupId::METADATA);
    topics::broker_id(leader.map_or_else(|| call.session.node_id(), |(node, _)| node))
}

/// The caller's authorized operations on the cluster.
pub(super) fn cluster_operations(call: &Call) -> i32 {
    let needs = [
        (Operation::Create, Permission::TopicsCreate),
        (Operation::Alter, Permission::ClusterOperate),
        (Operation::ClusterAction, Permission::ClusterOperate),
        (Operation::AlterConfigs, Permission::ClusterOperate),
        (Operation::DescribeConfigs, Permission::ClusterGet),
    ];
    // The empty name stands for the whole cluster, because only a grant with the pattern `*` matches it.
    operations(call, "", &needs) | Operation::Describe.bit() | Operation::IdempotentWrite.bit()
}

/// The bit set of the operations in `needs` for which the caller has the needed permission on `name`.
pub(super) fn operations(call: &Call, name: &str, needs: &[(Operation, Permission)]) -> i32 {
    let allowed = needs.iter().filter(|(_, permission)| call.session.may(*permission, name));
    allowed.fold(0, |set, (operation, _)| set | operation.bit())
}

impl Operation {
    fn bit(self) -> i32 {
        1 << self as u8
    }
}
