//! Classic consumer groups. This file has the requests that its modules share.

mod added_partitions;
mod failover;
mod members;
mod offsets;
mod old_clients;
mod retention;

use bytes::Bytes;
use quorate_kafka_wire::messages::join_group_request::JoinGroupRequestProtocol;
use quorate_kafka_wire::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use quorate_kafka_wire::messages::offset_fetch_request::OffsetFetchRequestTopic;
use quorate_kafka_wire::messages::sync_group_request::SyncGroupRequestAssignment;
use quorate_kafka_wire::messages::{
    DescribeGroupsRequest, FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest, JoinGroupResponse,
    OffsetCommitRequest, OffsetFetchRequest, SyncGroupRequest,
};
use quorate_kafka_wire::{ErrorCode, Field, Request};

use super::{Kafka, connect};
use crate::nodes::{Cluster, eventually};

/// The encoded subscription of a consumer of the topic `orders`, which JoinGroup carries as metadata.
const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x01\0\x06orders\xff\xff\xff\xff";

/// A member of a group, with the id and generation that its client knows.
#[derive(Clone, Debug)]
struct Member {
    group: String,
    id: String,
    generation: i32,
}

impl Member {
    /// A client that hasn't joined the group.
    fn outsider(group: &str) -> Self {
        Self { group: group.to_owned(), id: String::new(), generation: -1 }
    }

    /// The member after this answer to JoinGroup.
    fn after(&self, joined: &JoinGroupResponse) -> Self {
        Self { group: self.group.clone(), id: joined.member_id.clone(), generation: joined.generation_id }
    }

    fn join(&self) -> JoinGroupRequest {
        let metadata = Bytes::from_static(SUBSCRIPTION);
        JoinGroupRequest {
            group_id: self.group.clone(),
            member_id: self.id.clone(),
            session_timeout_ms: 60_000,
            rebalance_timeout_ms: 60_000,
            protocol_type: "consumer".to_owned(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".to_owned(), metadata }],
            ..Default::default()
        }
    }

    /// A SyncGroup request in which the assignment of each of `members` is its own id.
    fn sync(&self, members: &[&Member]) -> SyncGroupRequest {
        let assignment =
            |it: &&Member| SyncGroupRequestAssignment { member_id: it.id.clone(), assignment: it.id.clone().into() };
        SyncGroupRequest {
            group_id: self.group.clone(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            assignments: members.iter().map(assignment).collect(),
            ..Default::default()
        }
    }

    fn heartbeat(&self) -> HeartbeatRequest {
        let group_id = self.group.clone();
        let member_id = self.id.clone();
        HeartbeatRequest { group_id, member_id, generation_id: self.generation, ..Default::default() }
    }

    /// Commits each offset with the metadata `at OFFSET`.
    fn commit(&self, offsets: &[(&str, i32, i64)]) -> OffsetCommitRequest {
        let topic = |&(name, partition_index, committed_offset): &(&str, i32, i64)| OffsetCommitRequestTopic {
            name: name.to_owned(),
            partitions: vec![OffsetCommitRequestPartition {
                partition_index,
                commit_timestamp: -1,
                committed_offset,
                committed_leader_epoch: -1,
                committed_metadata: Some(format!("at {committed_offset}")),
            }],
        };
        OffsetCommitRequest {
            group_id: self.group.clone(),
            generation_id_or_member_epoch: self.generation,
            member_id: self.id.clone(),
            topics: offsets.iter().map(topic).collect(),
            ..Default::default()
        }
    }
}

fn find(group: &str) -> FindCoordinatorRequest {
    FindCoordinatorRequest { key: group.to_owned(), ..Default::default() }
}

fn describe(group: &str) -> DescribeGroupsRequest {
    DescribeGroupsRequest { groups: vec![group.to_owned()], include_authorized_operations: true }
}

/// Asks for the offsets of these partitions, or for all if none is named. For versions up to 7.
fn fetch_offsets(group: &str, partitions: &[(&str, i32)]) -> OffsetFetchRequest {
    let topic = |&(name, index): &(&str, i32)| OffsetFetchRequestTopic {
        name: name.to_owned(),
        partition_indexes: vec![index],
    };
    let topics = Some(partitions.iter().map(topic).collect::<Vec<_>>()).filter(|topics| !topics.is_empty());
    OffsetFetchRequest { group_id: group.to_owned(), topics, ..Default::default() }
}

/// All offsets of a group, as `topic/partition=offset`.
async fn committed(client: &mut Kafka, group: &str) -> Vec<String> {
    let response = client.call(7, &fetch_offsets(group, &[])).await.unwrap();
    assert_eq!(response.first_error(), ErrorCode::NONE, "{response:?}");
    let all = response.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (&topic.name, it)));
    all.map(|(topic, it)| format!("{topic}/{}={}", it.partition_index, it.committed_offset)).collect()
}

/// Sends a request to a group's coordinator, and repeats it as a client does. Returns the node that has served it.
pub(super) async fn at_coordinator<R: Request>(
    cluster: &Cluster,
    group: &str,
    version: i16,
    request: &R,
) -> (u64, R::Response) {
    let transient = [ErrorCode::NOT_COORDINATOR, ErrorCode::COORDINATOR_NOT_AVAILABLE];
    let any = cluster.place(*cluster.nodes.keys().next().unwrap()).client;
    eventually("a coordinator serves the request", async || {
        let found = connect(&any).await.call(2, &find(group)).await.ok()?;
        let node = u64::try_from(found.node_id).ok().filter(|node| cluster.nodes.contains_key(node))?;
        let response = connect(&format!("{}:{}", found.host, found.port)).await.call(version, request).await.ok()?;
        (!transient.contains(&response.first_error())).then_some((node, response))
    })
    .await
}

/// Starts one node with the topic `orders`, and connects to it. A group's first rebalance has no initial delay there.
async fn single_node() -> (Cluster, Kafka) {
    let cluster = Cluster::start_one_with(&["kafka.initial_rebalance_delay_ms=0"]).await;
    crate::nodes::create(&cluster.place(1).client, "orders", 2).await;
    let mut client = connect(&cluster.place(1).client).await;
    // Look up so many groups that each coordinator is asked, and wait until all are ready.
    for number in 0..100 {
        let group = format!("warm-{number}");
        eventually("the coordinator is ready", async || {
            (client.call(2, &find(&group)).await.unwrap().error_code == ErrorCode::NONE).then_some(())
        })
        .await;
    }
    (cluster, client)
}

/// Makes the client the only member of a stable group.
async fn join_alone(client: &mut Kafka, group: &str) -> Member {
    let outsider = Member::outsider(group);
    let member = outsider.after(&client.call(3, &outsider.join()).await.unwrap());
    assert_eq!(client.call(3, &member.sync(&[&member])).await.unwrap().error_code, ErrorCode::NONE);
    member
}
