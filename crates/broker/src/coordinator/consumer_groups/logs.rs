//! Finds where the logs of many partitions begin and end, with one call to each leader's node.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use futures::future::join_all;
use quorate_model::{ClusterMap, GroupId, NodeId, PartitionId};
use quorate_proto::internal::{GetLogRangesRequest, GetLogRangesResponse, LogRange};

use crate::limits::PEER_CALL_TIMEOUT;
use crate::routing::cluster::Cluster;
use crate::routing::peers::Traffic;
use crate::routing::status::offsets;

/// The offsets of each log. A partition whose leader didn't answer is missing.
pub(super) type Logs = BTreeMap<PartitionId, Range<u64>>;

pub(super) async fn ranges(cluster: &Cluster, map: &ClusterMap, partitions: BTreeSet<PartitionId>) -> Logs {
    let (mut ids, mut by_node) = (BTreeMap::new(), BTreeMap::<NodeId, GetLogRangesRequest>::new());
    for id in partitions {
        let Some(partition) = map.topic_by_id(id.topic).and_then(|topic| topic.partition(id.index)) else { continue };
        let Some(leader) = cluster.router.leader(partition.group) else { continue };
        ids.insert(partition.group.get(), id);
        by_node.entry(leader.node).or_default().group_ids.push(partition.group.get());
    }
    let calls = by_node.into_iter().map(|(node, request)| async move {
        if node == cluster.node {
            return Some(led_ranges(cluster, &request));
        }
        let mut client = cluster.peers.client(node, Traffic::Control).filter(|_| cluster.is_up(node))?;
        Some(tokio::time::timeout(PEER_CALL_TIMEOUT, client.get_log_ranges(request)).await.ok()?.ok()?.into_inner())
    });
    let ranges = join_all(calls).await.into_iter().flatten().flat_map(|response| response.ranges);
    ranges.filter_map(|it| Some((*ids.get(&it.group_id)?, it.start_offset..it.end_offset))).collect()
}

/// The offsets of those requested partitions that this node leads.
pub(crate) fn led_ranges(cluster: &Cluster, request: &GetLogRangesRequest) -> GetLogRangesResponse {
    let ranges = request.group_ids.iter().filter_map(|&group_id| {
        let group = cluster.router.groups().get(GroupId::new(group_id)).filter(|it| it.leadership().is_self)?;
        let log = offsets(&group);
        Some(LogRange { group_id, start_offset: log.log_start_offset, end_offset: log.end_offset })
    });
    GetLogRangesResponse { ranges: ranges.collect() }
}
