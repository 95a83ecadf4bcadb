//! Consumer groups as operators see them. A query runs at the coordinator, which asks other nodes for the logs' ends.
//!
//! | module | what it does |
//! |---|---|
//! | `snapshot` | copies a group out of the coordinator's state, and computes its lag |
//! | `logs` | finds where the logs of many partitions begin and end |
//! | `metrics` | the lag and members of the groups that this node coordinates |

pub(crate) mod logs;
pub(crate) mod metrics;
mod snapshot;

use std::sync::Arc;

use quorate_model::coordinator::Groups;
use quorate_model::{Executed, PartitionId, TopicId};
use quorate_proto::internal::query_groups_request::Query;
use quorate_proto::internal::{QueryGroupsRequest, QueryGroupsResponse};
use quorate_proto::v1;

use self::snapshot::Snapshot;
pub(crate) use self::snapshot::is_unreachable;
use crate::coordinator::{Coordinators, Led};
use crate::deadline::Deadline;
use crate::error::ApiError;
use crate::limits::{LIST_BYTES, PAGE_SIZE_MAX, PEER_CALL_TIMEOUT};
use crate::partition::Partition;
use crate::routing::cluster::{Cluster, Leader};
use crate::routing::router::Routing;

/// The size that an exported offset counts for, besides its metadata.
const OFFSET_BYTES: usize = 32;

/// Runs a query at the leader of a coordinator partition, after a read barrier.
pub(crate) async fn query(
    (cluster, coordinators): (&Cluster, &Arc<Coordinators>),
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

async fn answer(led: &Led, query: &Query) -> Result<QueryGroupsResponse, ApiError> {
    let (names, with_details) = match query {
        Query::NamesAfter(name) => return led.read(|it| names_after(it.groups(), name)).await,
        Query::Export(request) => return led.read(|it| export(it.groups(), request)).await,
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
    let groups = snapshots.into_iter().map(|it| it.into_group(&map, &logs, with_details)).collect();
    Ok(QueryGroupsResponse { groups, ..QueryGroupsResponse::default() })
}

fn names_after(groups: &Groups, name: &str) -> QueryGroupsResponse {
    let mut rest = groups.after(name).map(|(name, _)| name.to_owned());
    let names = rest.by_ref().take(PAGE_SIZE_MAX).collect();
    QueryGroupsResponse { names, more: rest.next().is_some(), ..QueryGroupsResponse::default() }
}

/// A page of committed offsets. It leaves out leader epochs, which mean nothing in another cluster.
fn export(groups: &Groups, request: &v1::ExportGroupOffsetsRequest) -> QueryGroupsResponse {
    let (name, last) = (request.after_group.as_str(), TopicId::new(request.after_topic_id));
    let last = PartitionId::new(last, request.after_partition);
    let first = groups.get(name).into_iter().flat_map(|group| group.offsets.range(last..));
    let first = first.filter(|(id, _)| **id != last).map(|row| (name, row));
    let rest = groups.after(name).flat_map(|(name, group)| group.offsets.iter().map(move |row| (name, row)));
    let (mut page, mut bytes) = (QueryGroupsResponse::default(), 0);
    for (name, (id, committed)) in first.chain(rest) {
        if bytes >= LIST_BYTES {
            return QueryGroupsResponse { more: true, ..page };
        }
        let (topic_id, metadata) = (id.topic.get(), committed.metadata.clone());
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
            let (group, offsets) = (group.to_owned(), offsets.collect());
            CoordinatorCommand::Group(GroupCommand::Import { group, offsets, removed: Vec::new() })
        };
        let mut coordinator = Coordinator::default();
        coordinator.apply(1, CoordinatorEntry { time_ms: 1, cut: false, commands: ["a", "b", "c"].map(import).into() });
        let (mut request, mut exported) = (v1::ExportGroupOffsetsRequest::default(), Vec::new());
        for more in [true, true, false] {
            let page = export(coordinator.groups(), &request);
            assert_eq!(page.more, more);
            for (group, it) in page.offsets.iter().flat_map(|group| group.offsets.iter().map(move |it| (group, it))) {
                exported.push(format!("{}{}", group.group, it.partition));
                request.after_group.clone_from(&group.group);
                (request.after_topic_id, request.after_partition) = (it.topic_id, it.partition);
            }
        }
        let all = ["a", "b", "c"].into_iter().flat_map(|group| (0..200).map(move |index| format!("{group}{index}")));
        assert_eq!(exported, all.collect::<Vec<_>>());
    }
}
