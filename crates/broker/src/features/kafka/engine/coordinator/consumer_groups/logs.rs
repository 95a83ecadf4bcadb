//! Finds where the logs of many partitions begin and end, and how old their unread records are, with
//! one call to each leader's node.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use quorate_consensus::RaftGroup;
use quorate_model::{ClusterMap, GroupId, NodeId, Offset, PartitionId};
use quorate_proto::internal::{GetLogRangesRequest, GetLogRangesResponse, LogPosition, LogRange, Unread};
use tokio::time::{Instant, timeout_at};

use crate::platform::limits::{PEER_CALL_TIMEOUT, STATUS_TIMEOUT};
use crate::routing::cluster::Cluster;
use crate::routing::peers::Traffic;
use crate::routing::status::offsets;

/// The offsets of each log. A partition whose leader didn't answer is missing.
pub(crate) type Logs = BTreeMap<PartitionId, LogRange>;

/// Asks the leaders for the offsets of these partitions. A partition appears once for each offset that a group has
/// committed in it, and the answer describes the first unread record after each of those.
pub(crate) async fn ranges(
    cluster: &Cluster,
    map: &ClusterMap,
    partitions: BTreeSet<(PartitionId, Option<u64>)>,
) -> Logs {
    let mut ids = BTreeMap::new();
    let mut by_node = BTreeMap::<NodeId, GetLogRangesRequest>::new();
    for (id, committed) in partitions {
        let Some(partition) = map.topic_by_id(id.topic).and_then(|topic| topic.partition(id.index)) else { continue };
        let Some(leader) = cluster.router.leader(partition.group) else { continue };
        let group_id = partition.group.get();
        let request = by_node.entry(leader.node).or_default();
        request.group_ids.extend(ids.insert(group_id, id).is_none().then_some(group_id));
        request.positions.extend(committed.map(|offset| LogPosition { group_id, offset }));
    }
    let calls = by_node.into_iter().map(|(node, request)| async move {
        if node == cluster.node {
            return Some(led_ranges(cluster, &request).await);
        }
        let mut client = cluster.peers.client(node, Traffic::Control).filter(|_| cluster.is_up(node))?;
        Some(tokio::time::timeout(PEER_CALL_TIMEOUT, client.get_log_ranges(request)).await.ok()?.ok()?.into_inner())
    });
    let ranges = join_all(calls).await.into_iter().flatten().flat_map(|response| response.ranges);
    ranges.filter_map(|it| Some((*ids.get(&it.group_id)?, it))).collect()
}

/// Returns the offsets of each requested partition that this node leads.
pub(crate) async fn led_ranges(cluster: &Cluster, request: &GetLogRangesRequest) -> GetLogRangesResponse {
    let ranges = request.group_ids.iter().filter_map(|&group_id| {
        let group = cluster.router.groups().get(GroupId::new(group_id)).filter(|it| it.leadership().is_self)?;
        let log = offsets(&group);
        let unread = BTreeMap::new();
        let range = LogRange { group_id, start_offset: log.log_start_offset, end_offset: log.end_offset, unread };
        Some((group_id, (group, range)))
    });
    let mut ranges = BTreeMap::from_iter(ranges);
    let until = Instant::now() + STATUS_TIMEOUT / 2;
    for &LogPosition { group_id, offset } in &request.positions {
        let Some((group, range)) = ranges.get_mut(&group_id) else { continue };
        let found = unread(cluster, group, Offset::new(offset.max(range.start_offset)), until).await;
        range.unread.extend(found.map(|it| (offset, it)));
    }
    GetLogRangesResponse { ranges: ranges.into_values().map(|(_, range)| range).collect() }
}

/// Describes the first readable record from an offset on. After `until`, only cached times are used, and the log isn't
/// read any more.
async fn unread(cluster: &Cluster, group: &RaftGroup, from: Offset, until: Instant) -> Option<Unread> {
    let first = group.first_kept(from);
    let stable = group.progress().borrow().stable;
    if first >= stable {
        return Some(Unread { offset: stable.get(), ..Unread::default() });
    }
    let times = match cluster.message_times.cached(group, first) {
        None if Instant::now() < until => timeout_at(until, cluster.message_times.of(group, first)).await.ok()??,
        cached => cached?,
    };
    let age_ms = Some(cluster.env.wall_clock_ms().saturating_sub(times.appended_ms));
    Some(Unread { age_ms, retention_used: cluster.retention_used(group, first, times), offset: first.get() })
}
