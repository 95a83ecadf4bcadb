//! Consumer groups as operators see them. A query runs at the coordinator, which asks other nodes for the logs' ends.
//!
//! | module | what it does |
//! |---|---|
//! | `added_partitions` | starts groups at 0 in the partitions that a topic is about to get |
//! | `snapshot` | copies a group out of the coordinator's state, and computes its lag |
//! | `logs` | finds where the logs of many partitions begin and end |
//! | `metrics` | the lag and members of the groups that this node coordinates |
//! | `uncommitted` | the messages that groups hold against retention |

mod added_partitions;
pub(crate) mod logs;
pub(crate) mod metrics;
mod snapshot;
pub(crate) mod uncommitted;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_model::coordinator::Groups;
use quorate_model::{ClusterMap, Executed, PartitionId, TopicId};
use quorate_proto::internal::query_groups_request::Query;
use quorate_proto::internal::{QueryGroupsRequest, QueryGroupsResponse};
use quorate_proto::v1;

use self::snapshot::Snapshot;
use super::share_groups::ShareMembers;
use super::{Coordinators, GroupKind, LedCoordinator};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::kept_times::KeptTimes as _;
use crate::platform::limits::{LIST_BYTES, PAGE_SIZE_MAX, PEER_CALL_TIMEOUT};
use crate::platform::partition::Partition;
use crate::routing::cluster::{Cluster, Leader};
use crate::routing::router::Routing;

pub(crate) use self::snapshot::{is_unreachable, merge};

/// The estimated size of an exported offset in a page, apart from its metadata.
const OFFSET_BYTES: usize = 32;

/// Runs a query at the leader of a coordinator partition, after a read barrier.
pub(crate) async fn query(
    cluster: &Cluster,
    coordinators: &Arc<Coordinators>,
    partition: &Partition,
    query: &Query,
    routing: Routing,
    deadline: Deadline,
) -> Result<QueryGroupsResponse, ApiError> {
    let ask = |leader| async move {
        match leader {
            Leader::Local(_) => answer(&*coordinators.local_partition(partition, deadline).await?, query).await,
            Leader::Remote(leader, mut client) => {
                let request = QueryGroupsRequest { partition: partition.id.index, query: Some(query.clone()) };
                let response = client.query_groups(request).await;
                response.map(tonic::Response::into_inner).map_err(|status| ApiError::from_peer(leader.node, &status))
            }
        }
    };
    cluster.ask_leader(partition, routing, deadline, Executed::No, ask).await
}

async fn answer(led: &LedCoordinator, query: &Query) -> Result<QueryGroupsResponse, ApiError> {
    let (names, with_details) = match query {
        Query::NamesAfter(name) => return led.read(|it| names_after(it, name)).await,
        Query::Export(request) => return led.read(|it| export(it.groups(), request)).await,
        Query::FirstUncommitted(_) => {
            let map = led.cluster.map.current();
            let offsets = led.read(|state| uncommitted::first_offsets(state.groups(), &map)).await?;
            return Ok(QueryGroupsResponse { offsets, ..QueryGroupsResponse::default() });
        }
        Query::StartIn(added) => {
            return added_partitions::start_groups(led, added).await.map(|()| QueryGroupsResponse::default());
        }
        Query::Summaries(wanted) => (wanted.names.as_slice(), false),
        Query::Details(name) => (std::slice::from_ref(name), true),
    };
    led.read(|_| ()).await?;
    if with_details {
        // The offsets may be of a topic that was just created at another node.
        led.cluster.fresh_map(Deadline::of_request_or(PEER_CALL_TIMEOUT)).await;
    }
    let map = led.cluster.map.current();
    let snapshots: Vec<_> = names.iter().filter_map(|name| Snapshot::of(led, name, &map)).collect();
    // The ends are read after the offsets, so that no offset that a consumer has just committed lies beyond them.
    let logs = logs::ranges(&led.cluster, &map, snapshots.iter().flat_map(Snapshot::partitions).collect()).await;
    let groups =
        snapshots.into_iter().map(|it| it.into_group(&map, &logs, &led.cluster.forecasts, with_details)).collect();

    let mut share_groups = Vec::new();
    for name in names.iter().filter(|name| led.has_group(name, GroupKind::Share)) {
        let mut group = describe_share_group(&map, name, led.share_groups.members(name));
        if !with_details {
            group.members.clear();
        }
        share_groups.push(group);
    }
    Ok(QueryGroupsResponse { groups, share_groups, ..QueryGroupsResponse::default() })
}

/// Describes a share group with all its subscriptions, also those that a caller may not see.
pub(crate) fn describe_share_group(map: &ClusterMap, name: &str, members: ShareMembers) -> v1::ShareGroup {
    let mut subscriptions = Vec::from_iter(map.share_subscriptions(name).iter().map(|it| it.name.to_string()));
    subscriptions.sort();

    let state = members.state_name().to_owned();
    let members = Vec::from_iter(members.members.into_iter().map(|(member_id, member)| v1::ConsumerGroupMember {
        member_id,
        instance_id: String::new(),
        client_id: member.client_id,
        client_host: member.client_host,
    }));
    let member_count = u32::try_from(members.len()).unwrap_or(u32::MAX);
    v1::ShareGroup { name: name.to_owned(), state, member_count, members, subscriptions }
}

/// Copies the groups of these coordinators, and fetches the offsets of the logs that they read.
async fn snapshots(
    cluster: &Cluster,
    map: &ClusterMap,
    coordinated: Vec<Arc<LedCoordinator>>,
) -> (Vec<Snapshot>, logs::Logs) {
    let mut snapshots = Vec::new();
    for led in coordinated {
        let names: Vec<String> = led.look(|it| it.groups().iter().map(|(name, _)| name.to_owned()).collect());
        for name in names {
            snapshots.extend(Snapshot::of(&led, &name, map));
            tokio::task::consume_budget().await;
        }
    }
    let watched = cluster.forecasts.uncommitted.positions().into_iter().map(|(id, offset)| (id, Some(offset)));
    let partitions = snapshots.iter().flat_map(Snapshot::partitions).chain(watched).collect();
    let logs = logs::ranges(cluster, map, partitions).await;
    (snapshots, logs)
}

/// Adds a sample of each group's lag to the node's forecasts.
pub(crate) async fn sample(cluster: &Cluster, coordinated: Vec<Arc<LedCoordinator>>) {
    let map = cluster.map.current();
    let mut known = BTreeSet::new();
    let losses = &cluster.forecasts.group_losses;
    let (snapshots, logs) = snapshots(cluster, &map, coordinated).await;

    for snapshot in &snapshots {
        for (id, sample) in snapshot.samples(&logs) {
            known.insert((snapshot.group.name.as_str(), id));
            let topic = map.topic_by_id(id.topic).filter(|_| !map.is_importing(id.topic));
            let Some((sample, topic)) = sample.zip(topic) else { continue };
            let key = (snapshot.group.name.clone(), id);
            let committed = sample.position;
            let lost = cluster.forecasts.lost_offsets(&key, committed, sample.log_start);
            let unread = logs.get(&id).and_then(|log| log.unread.get(&committed)).map_or(0, |it| it.offset);
            if lost == 0 && unread > committed {
                cluster.forecasts.unreadable().insert(key.clone(), committed..unread);
            }
            if lost > 0 && snapshot.group.member_count > 0 {
                losses.set(key.clone(), lost.max(losses.recent(&key)), topic.retention);
            }
            let mut retention = topic.retention;
            if snapshot.group.member_count == 0 {
                retention.age_ms = map.lifetime_ms(id.topic);
            }
            cluster.forecasts.groups.add(key, &sample, retention);
        }
        tokio::task::consume_budget().await;
    }

    let uncommitted = snapshots.iter().map(|snapshot| {
        let partitions = snapshot.partitions().filter(|(_, committed)| committed.is_none());
        (snapshot.group.name.as_str(), partitions.map(|(id, _)| id).collect::<Vec<_>>())
    });
    cluster.forecasts.uncommitted.set(&uncommitted.collect::<Vec<_>>(), &logs);

    // Forget the groups and partitions that this node no longer coordinates.
    let is_known = |(name, id): &(String, PartitionId)| known.contains(&(name.as_str(), *id));
    cluster.forecasts.groups.retain(is_known);
    cluster.forecasts.unreadable().retain(|key, _| is_known(key));
    losses.expire(|key| map.topic_by_id(key.1.topic).filter(|_| is_known(key)).map(|topic| topic.retention));
}

/// Lists the groups with lag or lost offsets. A group is listed once for each topic in which it has either. Also
/// returns how many pairs of a group and a topic have no series in the metrics.
pub(crate) async fn behind(
    cluster: &Cluster,
    coordinated: Vec<Arc<LedCoordinator>>,
) -> (Vec<v1::ConsumerGroup>, usize) {
    let map = cluster.map.current();
    let (snapshots, logs) = snapshots(cluster, &map, coordinated).await;
    let mut pairs = metrics::pairs(&snapshots, &logs, &map, &cluster.forecasts);
    let omitted = pairs.len().saturating_sub(metrics::SERIES_MAX);
    pairs.retain(|(_, it)| it.sum.oldest_age.is_some() || it.sum.lost_offsets > 0);
    let groups = pairs.into_iter().take(metrics::SERIES_MAX).map(|(group, it)| v1::ConsumerGroup {
        name: group.name.clone(),
        member_count: group.member_count,
        partitions: vec![it.sum],
        ..v1::ConsumerGroup::default()
    });
    (groups.collect(), omitted)
}

/// The groups whose members have got records of a partition, and have never committed there. A group is listed once for
/// each such topic, with the partition that has waited longest.
pub(crate) fn without_commit(cluster: &Cluster) -> Vec<v1::ConsumerGroup> {
    let map = cluster.map.current();
    let mut waiting = cluster.forecasts.uncommitted.waiting();
    waiting.sort_by_cached_key(|((name, id), time)| (name.clone(), id.topic, Reverse(*time)));
    waiting.dedup_by_key(|((name, id), _)| (name.clone(), id.topic));
    let groups = waiting.into_iter().filter_map(|((name, id), time)| {
        let topic = map.topic_by_id(id.topic)?.name.to_string();
        let stalled_for = time.try_into().ok();
        let partition = v1::ConsumerGroupPartition { topic, partition: id.index, stalled_for, ..Default::default() };
        Some(v1::ConsumerGroup { name, partitions: vec![partition], ..Default::default() })
    });
    groups.take(metrics::SERIES_MAX).collect()
}

fn names_after(state: &quorate_model::coordinator::Coordinator, name: &str) -> QueryGroupsResponse {
    let mut rest = state.groups().after(name).map(|(name, group)| (name.to_owned(), group.row_bytes(name) as u64));
    let (names, group_bytes) = rest.by_ref().take(PAGE_SIZE_MAX).unzip();
    let more = rest.next().is_some();
    let state_bytes = state.bytes() as u64;
    QueryGroupsResponse { names, more, group_bytes, state_bytes, ..QueryGroupsResponse::default() }
}

/// Returns a page of committed offsets for an export. It leaves out their leader epochs, which mean nothing in another
/// cluster.
fn export(groups: &Groups, request: &v1::ExportGroupOffsetsRequest) -> QueryGroupsResponse {
    let name = request.after_group.as_str();
    let last = TopicId::new(request.after_topic_id);
    let last = PartitionId::new(last, request.after_partition);
    let first = groups.get(name).into_iter().flat_map(|group| group.offsets.range(last..));
    let first = first.filter(|(id, _)| **id != last).map(|row| (name, row));
    let rest = groups.after(name).flat_map(|(name, group)| group.offsets.iter().map(move |row| (name, row)));
    let mut page = QueryGroupsResponse::default();
    let mut bytes = 0;
    for (name, (id, committed)) in first.chain(rest) {
        if bytes >= LIST_BYTES {
            return QueryGroupsResponse { more: true, ..page };
        }
        let topic_id = id.topic.get();
        let metadata = committed.metadata.clone();
        bytes += OFFSET_BYTES + metadata.len();
        let offset = v1::ExportedOffset { topic_id, partition: id.index, offset: committed.offset, metadata };
        if let Some(group) = page.offsets.last_mut().filter(|it| it.group == name) {
            group.offsets.push(offset);
        } else {
            bytes += name.len();
            page.offsets.push(v1::ExportedGroupOffsets { group: name.to_owned(), offsets: vec![offset] });
        }
    }
    page
}

#[cfg(test)]
mod tests {
    use quorate_model::coordinator::{Coordinator, CoordinatorCommand, CoordinatorEntry, GroupCommand, NewOffset};

    use super::*;

    #[test]
    fn the_pages_of_an_export_have_each_offset_once_although_they_split_groups() {
        let import = |group: &str| {
            let offsets = (0..200).map(|index| NewOffset {
                partition: PartitionId::new(TopicId::new(1), index),
                offset: 7,
                leader_epoch: 1,
                metadata: "x".repeat(4_000),
            });
            let group = group.to_owned();
            let offsets = offsets.collect();
            CoordinatorCommand::Group(GroupCommand::Import { group, offsets, removed: Vec::new() })
        };
        let mut coordinator = Coordinator::default();
        coordinator.apply(1, CoordinatorEntry { time_ms: 1, cut: false, commands: ["a", "b", "c"].map(import).into() });
        let mut request = v1::ExportGroupOffsetsRequest::default();
        let mut exported = Vec::new();
        for more in [true, true, false] {
            let page = export(coordinator.groups(), &request);
            assert_eq!(page.more, more);
            for (group, it) in page.offsets.iter().flat_map(|group| group.offsets.iter().map(move |it| (group, it))) {
                exported.push(format!("{}{}", group.group, it.partition));
                request.after_group.clone_from(&group.group);
                request.after_topic_id = it.topic_id;
                request.after_partition = it.partition;
            }
        }
        let all = ["a", "b", "c"].into_iter().flat_map(|group| (0..200).map(move |index| format!("{group}{index}")));
        assert_eq!(exported, all.collect::<Vec<_>>());
    }
}
