//! Reloads this node's keys, updates its markers in the store, and deletes the objects of deleted topics. Markers are
//! the empty objects by which nodes check that they share a store and its keys.
//!
//! A partition is registered by an empty object `groups/GROUP` before its first upload. The cluster map never forgets
//! that a Raft group was deleted. When the metadata leader finds the registration of a deleted group, it writes the
//! time into that object, and the grace period counts from then.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::partition::tier::manifest::ObjectName;
use quorate_model::{ClusterId, GroupId};
use tokio::time::Instant;
use tracing::warn;

use crate::features::tier::engine::TierStore;
use crate::platform::background::{Background, Next, report};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::routing::cluster::Cluster;

/// The longest time between two passes.
const PERIOD_MAX: Duration = Duration::from_secs(60);
/// The pause after a failed pass.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// The time between two reads of `tier.key_file`.
const KEY_FILE_POLL: Duration = Duration::from_secs(1);

fn registry(cluster: ClusterId) -> String {
    format!("{}/groups", ObjectName::root(cluster))
}

pub(super) async fn register(tier: &TierStore, cluster: ClusterId, group: GroupId) -> Result<(), ApiError> {
    tier.store.put(&format!("{}/{}", registry(cluster), group.get()), Bytes::new()).await
}

pub(super) async fn is_registered(tier: &TierStore, cluster: ClusterId, group: GroupId) -> Result<bool, ApiError> {
    Ok(tier.store.get(&format!("{}/{}", registry(cluster), group.get())).await?.is_some())
}

/// The registered groups that were deleted, each with the name of its registration.
async fn deleted_groups(
    cluster: &Cluster,
    tier: &TierStore,
    id: ClusterId,
) -> Result<Vec<(GroupId, String)>, ApiError> {
    let listed = tier.store.list(&registry(id)).await?;
    let map = cluster.map.current();
    let group_of = |name: &str| name.rsplit('/').next()?.split('#').next()?.parse().ok().map(GroupId::new);
    let groups = listed.into_iter().filter_map(|object| Some((group_of(&object.name)?, object.name)));
    Ok(groups.filter(|(group, _)| map.tombstones.contains(group)).collect())
}

/// Deletes the objects of deleted topics without a grace period.
pub(crate) async fn erase(cluster: &Cluster) -> Result<(), ApiError> {
    let Some((tier, id)) = cluster.tier.as_deref().zip(cluster.map.current().id) else { return Ok(()) };
    for (group, _) in deleted_groups(cluster, tier, id).await? {
        tier.store.delete_directory(&ObjectName::directory(id, group)).await?;
    }
    Ok(())
}

/// The task's memory of its last pass over the store.
struct LastPass {
    /// The ids of the keys that were in use when that pass began. A change of keys makes the next pass due at once.
    key_ids: Vec<String>,
    next_due: Instant,
}

pub(super) fn start(tasks: &Background, cluster: &Arc<Cluster>) {
    tasks.repeat("tier_cleanup", Duration::ZERO, Arc::clone(cluster), |cluster, last| {
        Box::pin(pass_if_due(cluster, last))
    });
}

/// Reloads `tier.key_file`, and makes this module's pass if it is due. The task ends if the node has no store.
async fn pass_if_due(cluster: &Cluster, last: &mut Option<LastPass>) -> Next {
    let Some(tier) = cluster.tier.as_deref() else { return Next::Never };
    let Ok(Some(id)) = cluster.map.watch().wait_for(|map| map.id.is_some()).await.map(|map| map.id) else {
        return Next::Never;
    };

    if let Some(last) = last.as_ref() {
        let reloaded = tier.reload_keys();
        if Instant::now() < last.next_due && last.key_ids == tier.store.key_ids() {
            return Next::after(KEY_FILE_POLL);
        }
        if let Err(why) = reloaded {
            warn!(why, "tier.key_file can't be read, so the earlier keys stay in use");
        }
    }

    let key_ids = tier.store.key_ids();
    let result = pass(cluster, tier, id).await;
    report("", &result);
    let pause = (tier.limits.grace / 2).min(if result.is_err() { RETRY_PAUSE } else { PERIOD_MAX });
    *last = Some(LastPass { key_ids, next_due: Instant::now() + pause });
    Next::after(KEY_FILE_POLL)
}

/// Updates this node's markers. At the metadata leader, also deletes the markers of removed nodes, and the objects of
/// topics that were deleted more than a grace period ago.
async fn pass(cluster: &Cluster, tier: &TierStore, id: ClusterId) -> Result<(), ApiError> {
    let root = ObjectName::root(id);
    let grace = tier.limits.grace;
    let markers = tier.store.update_markers(&root, cluster.node).await?;
    if cluster.config.is_restored
        || !cluster.router.groups().get(GroupId::METADATA).is_some_and(|it| it.leadership().is_self)
    {
        return Ok(());
    }

    if markers.has_others_than(&cluster.map.current())
        && let Some(map) = cluster.newest_map(Deadline::after(PEER_CALL_TIMEOUT)).await
    {
        tier.store.prune_markers(&root, &markers, &map).await?;
    }

    for (group, registration) in deleted_groups(cluster, tier, id).await? {
        if registration.contains('#') {
            tier.store.delete(&registration).await?;
            continue;
        }

        let noted = tier.store.get(&registration).await?.and_then(|text| str::from_utf8(&text).ok()?.parse().ok());
        if cluster.env.is_time_uncertain() {
            break;
        }
        let now_ms = cluster.env.wall_clock_ms();
        let Some(age) = noted.and_then(|ms| now_ms.checked_sub(ms)).map(Duration::from_millis) else {
            tier.store.put(&registration, now_ms.to_string().into()).await?;
            continue;
        };

        if age >= grace {
            tier.store.delete_directory(&ObjectName::directory(id, group)).await?;
        }
        // A leader that is cut off may still finish an upload. So the registration stays for a second grace period, and
        // until all nodes are up.
        if age >= 2 * grace && cluster.map.current().nodes.keys().all(|node| cluster.is_up(*node)) {
            tier.store.delete(&registration).await?;
        }
    }
    Ok(())
}
