//! `DescribeLogDirs`, `ListPartitionReassignments` and `DescribeAcls`. Kafka's tools send them as a side step of other
//! tasks, so they need an answer.

use std::collections::{BTreeMap, BTreeSet};

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use quorate_kafka_wire::messages::list_partition_reassignments_response::{
    OngoingPartitionReassignment, OngoingTopicReassignment,
};
use quorate_kafka_wire::messages::{
    DescribeAclsRequest, DescribeAclsResponse, DescribeLogDirsRequest, DescribeLogDirsResponse,
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
};
use quorate_model::{PartitionState, Replica, TopicState};

use super::refusal::Refusal;
use crate::call::Call;
use crate::topics::{broker_id, is_hidden};

/// The partition indexes that a request names, by topic. `None` selects all partitions of all topics.
struct Selection<'a>(Option<BTreeMap<&'a str, BTreeSet<i32>>>);

impl<'a> Selection<'a> {
    fn new(topics: Option<impl Iterator<Item = (&'a String, &'a Vec<i32>)>>) -> Self {
        Self(topics.map(|topics| {
            let mut named: BTreeMap<_, BTreeSet<i32>> = BTreeMap::new();
            for (name, indexes) in topics {
                named.entry(name.as_str()).or_default().extend(indexes);
            }
            named
        }))
    }

    fn has(&self, topic: &TopicState, index: i32) -> bool {
        let indexes = self.0.as_ref().map(|named| named.get(topic.name.as_str()));
        !is_hidden(topic) && indexes.is_none_or(|indexes| indexes.is_some_and(|indexes| indexes.contains(&index)))
    }
}

/// Reports the node's one data directory. A partition's size is that of its retained records.
pub(crate) async fn describe_log_dirs(call: &Call, request: DescribeLogDirsRequest) -> DescribeLogDirsResponse {
    let logs = match call.session.local_logs().await {
        Ok(logs) => logs,
        Err(error) => {
            return DescribeLogDirsResponse { error_code: Refusal::of_cluster(&error).code, ..Default::default() };
        }
    };
    let selection = Selection::new(request.topics.as_ref().map(|all| all.iter().map(|it| (&it.topic, &it.partitions))));
    let map = call.session.metadata();
    let long = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    let mut topics: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for (partition, bytes) in logs.replicas {
        let partition_index = partition.index.cast_signed();
        if let Some(topic) = map.topic_by_id(partition.topic).filter(|topic| selection.has(topic, partition_index)) {
            let size = DescribeLogDirsPartition { partition_index, partition_size: long(bytes), ..Default::default() };
            topics.entry(topic.name.to_string()).or_default().push(size);
        }
    }
    let (total_bytes, usable_bytes) = logs.total_and_free_bytes.map_or((-1, -1), |it| (long(it.0), long(it.1)));
    let directory = DescribeLogDirsResult {
        error_code: ErrorCode::NONE,
        log_dir: logs.directory,
        topics: topics.into_iter().map(|(name, partitions)| DescribeLogDirsTopic { name, partitions }).collect(),
        total_bytes,
        usable_bytes,
    };
    DescribeLogDirsResponse { results: vec![directory], ..Default::default() }
}

/// Reports the replica moves in the topics that the caller may see.
pub(crate) async fn list_partition_reassignments(
    call: &Call,
    request: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    if let Err(error) = call.session.admit_description(false).await {
        let Refusal { code: error_code, message } = Refusal::of_cluster(&error);
        return ListPartitionReassignmentsResponse { error_code, error_message: Some(message), ..Default::default() };
    }
    let named = request.topics.as_ref().map(|all| all.iter().map(|it| (&it.name, &it.partition_indexes)));
    let selection = Selection::new(named);
    let map = call.session.metadata();
    let topics = map.topics.values().filter_map(|topic| {
        let moving =
            (0..).zip(&topic.partitions).filter(|(index, it)| it.moving.is_some() && selection.has(topic, *index));
        let partitions = Vec::from_iter(moving.map(|(index, state)| reassignment(index, state)));
        let is_shown = !partitions.is_empty() && call.session.sees(topic);
        is_shown.then(|| OngoingTopicReassignment { name: topic.name.to_string(), partitions })
    });
    ListPartitionReassignmentsResponse { topics: topics.collect(), error_message: None, ..Default::default() }
}

fn reassignment(partition_index: i32, state: &PartitionState) -> OngoingPartitionReassignment {
    let nodes = |replicas: &[Replica]| Vec::from_iter(replicas.iter().map(|replica| broker_id(replica.node)));
    let before = nodes(&state.replicas);
    let after = nodes(&state.target());
    let adding_replicas = Vec::from_iter(after.iter().copied().filter(|node| !before.contains(node)));
    let removing_replicas = Vec::from_iter(before.iter().copied().filter(|node| !after.contains(node)));
    let replicas = [after, removing_replicas.clone()].concat();
    OngoingPartitionReassignment { partition_index, replicas, adding_replicas, removing_replicas }
}

/// Always answers `SECURITY_DISABLED`, because Quorate's grants can't be expressed as Kafka's ACLs. On this error,
/// tools such as `MirrorMaker` skip ACLs and go on.
pub(crate) fn describe_acls(_: &Call, _: DescribeAclsRequest) -> impl Future<Output = DescribeAclsResponse> + use<> {
    let error_message = Some(super::unsupported::NO_ACLS.to_owned());
    let error_code = ErrorCode::SECURITY_DISABLED;
    std::future::ready(DescribeAclsResponse { error_code, error_message, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use quorate_model::{GroupId, Move, NodeId, ReplicaId};

    use super::*;

    #[test]
    fn a_replica_move_is_listed_with_its_added_and_removed_nodes() {
        let replica = |node| Replica { id: ReplicaId::new(node), node: NodeId::new(node) };
        let mut state = PartitionState::new(GroupId::new(1), vec![replica(1), replica(2)]);
        state.moving = Some(Move { joining: Some(replica(3)), leaving: Some(replica(2)), turned_back: false });
        let listed = reassignment(0, &state);
        assert_eq!(
            [listed.replicas, listed.adding_replicas, listed.removing_replicas],
            [vec![1, 3, 2], vec![3], vec![2]]
        );
    }
}
