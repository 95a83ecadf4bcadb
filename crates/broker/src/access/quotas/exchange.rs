//! Updates this node's quota shares: reports local usage to the leader of the metadata group every second, and applies
//! the shares that it returns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_model::access::{QuotaScope, Resource};
use quorate_model::{ClusterMap, GroupId};
use quorate_proto::internal::{ShareQuotasRequest, ShareQuotasResponse};
use tokio::time::Instant;

use crate::access::control::AccessControl;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::routing::cluster::Cluster;
use crate::routing::peers::Traffic;

/// How often the shares are recomputed.
const EVERY: Duration = Duration::from_secs(1);

/// How long the last shares stay valid without an answer. After that, every node falls back to an equal share.
const SHARE_TIME: Duration = Duration::from_secs(5);

/// Requests this node's shares for as long as the node runs.
pub(crate) async fn run(cluster: Arc<Cluster>, access: Arc<AccessControl>) {
    let mut reported = Instant::now();
    let mut answered = Instant::now();
    loop {
        tokio::time::sleep(EVERY).await;
        let map = cluster.map.current();
        if map.access.quotas.is_empty() {
            continue;
        }
        let stored = stored(&cluster, &map);
        let report = access.quotas.report(&map, cluster.node, reported.elapsed(), &stored);
        reported = Instant::now();
        match ask(&cluster, &access, &map, report).await {
            Some(shares) => {
                access.quotas.take(&map, &shares);
                answered = Instant::now();
            }
            None if answered.elapsed() > SHARE_TIME => access.quotas.share_equally(&map),
            None => {}
        }
    }
}

async fn ask(
    cluster: &Cluster,
    access: &AccessControl,
    map: &ClusterMap,
    report: ShareQuotasRequest,
) -> Option<ShareQuotasResponse> {
    let leader = cluster.router.leader(GroupId::METADATA)?.node;
    if leader == cluster.node {
        return Some(access.quotas.share(map, &report, |node| cluster.is_up(node)));
    }
    let mut client = cluster.peers.client(leader, Traffic::Control)?;
    let asked = tokio::time::timeout(PEER_CALL_TIMEOUT, client.share_quotas(report)).await;
    Some(asked.ok()?.ok()?.into_inner())
}

/// Bytes stored in the partitions led here, and in the blobs counted here, for each quota that covers their topics.
fn stored(cluster: &Cluster, map: &ClusterMap) -> BTreeMap<QuotaScope, u64> {
    let mut stored = BTreeMap::new();
    if map.access.quotas.values().all(|quota| quota.get(Resource::Storage) == 0) {
        return stored;
    }
    let blobs = cluster.blobs.usage.by_topic(cluster.env.wall_clock_ms());
    for topic in map.topics.values() {
        let groups = topic.partition_ids().filter_map(|(_, state)| cluster.router.groups().get(state.group));
        let led = groups.filter(|group| group.leadership().is_self).map(|group| group.progress().borrow().bytes);
        let bytes = led.fold(blobs.get(&topic.id).copied().unwrap_or(0), u64::saturating_add);
        for scope in map.access.quotas_on(&[], [topic.name.as_str()]).into_keys().filter(|_| bytes > 0) {
            let sum: &mut u64 = stored.entry(scope.clone()).or_default();
            *sum = sum.saturating_add(bytes);
        }
    }
    stored
}
