//! Keeps this node's marker in the store, and deletes the objects of deleted topics.
//!
//! A partition is registered by an empty object `groups/GROUP` before its first upload. The cluster map never forgets
//! that a group was deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::partition::tier::manifest::ObjectName;
use quorate_model::{ClusterId, GroupId};
use tokio::time::{Instant, sleep};
use tracing::debug;

use crate::deadline::Deadline;
use crate::error::ApiError;
use crate::limits::PEER_CALL_TIMEOUT;
use crate::routing::cluster::Cluster;
use crate::tier::TierStore;

/// The longest time between two passes.
const PERIOD_MAX: Duration = Duration::from_secs(60);
/// The pause after a failed pass.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

fn registry(cluster: ClusterId) -> String {
    format!("{}/groups", ObjectName::root(cluster))
}

pub(super) async fn register(tier: &TierStore, cluster: ClusterId, group: GroupId) -> Result<(), ApiError> {
    tier.store.put(&format!("{}/{}", registry(cluster), group.get()), Bytes::new()).await
}

/// The registered groups that were deleted, each with the name of its registration.
async fn deleted_groups(
    cluster: &Cluster,
    tier: &TierStore,
    id: ClusterId,
) -> Result<Vec<(GroupId, String)>, ApiError> {
    let (listed, map) = (tier.store.list(&registry(id)).await?, cluster.map.current());
    let group_of = |name: &str| name.rsplit('/').next()?.split('#').next()?.parse().ok().map(GroupId::new);
    let groups = listed.into_iter().filter_map(|object| Some((group_of(&object.name)?, object.name)));
    Ok(groups.filter(|(group, _)| map.tombstones.contains(group)).collect())
}

/// Deletes the objects of deleted topics without a grace period.
pub(in crate::tasks) async fn erase(cluster: &Cluster) -> Result<(), ApiError> {
    let Some((tier, id)) = cluster.tier.as_deref().zip(cluster.map.current().id) else { return Ok(()) };
    for (group, _) in deleted_groups(cluster, tier, id).await? {
        tier.store.delete_directory(&ObjectName::directory(id, group)).await?;
    }
    Ok(())
}

/// Returns at once if the node has no store.
pub(super) async fn run(cluster: &Cluster) {
    let Some(tier) = cluster.tier.as_deref() else { return };
    let Ok(Some(id)) = cluster.map.watch().wait_for(|map| map.id.is_some()).await.map(|map| map.id) else { return };
    let mut found = BTreeMap::new();
    loop {
        let outcome = pass(cluster, tier, id, &mut found).await;
        let failure = outcome.err().inspect(|error| debug!(why = error.message(), "the tier's clean-up has to wait"));
        sleep((tier.limits.grace / 2).min(if failure.is_some() { RETRY_PAUSE } else { PERIOD_MAX })).await;
    }
}

/// `found` has the time at which each deleted group was first seen.
async fn pass(
    cluster: &Cluster,
    tier: &TierStore,
    id: ClusterId,
    found: &mut BTreeMap<GroupId, Instant>,
) -> Result<(), ApiError> {
    let (root, grace) = (ObjectName::root(id), tier.limits.grace);
    let markers = tier.store.update_markers(&root, cluster.node).await?;
    if cluster.is_restored || !cluster.router.groups().get(GroupId::METADATA).is_some_and(|it| it.leadership().is_self)
    {
        return Ok(());
    }
    if markers.has_others_than(&cluster.map.current())
        && let Some(map) = cluster.newest_map(Deadline::after(PEER_CALL_TIMEOUT)).await
    {
        tier.store.prune_markers(&root, &markers, &map).await?;
    }
    let deleted = deleted_groups(cluster, tier, id).await?;
    *found =
        deleted.iter().map(|(group, _)| (*group, found.get(group).copied().unwrap_or_else(Instant::now))).collect();
    for (group, registration) in deleted.iter().filter(|(group, _)| found[group].elapsed() >= grace) {
        tier.store.delete_directory(&ObjectName::directory(id, *group)).await?;
        // A leader that is cut off may still finish an upload.
        if found[group].elapsed() >= 2 * grace && cluster.map.current().nodes.keys().all(|node| cluster.is_up(*node)) {
            tier.store.delete(registration).await?;
        }
    }
    Ok(())
}
