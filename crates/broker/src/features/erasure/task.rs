//! A node's part of an erasure (docs/design/rewrites.md): it drops the history of the metadata, waits until its
//! replicas are rewritten and purged, and then replaces its files. The metadata leader also starts the regular
//! erasures.

mod metadata;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use quorate_model::meta::cleanup::{CleanupCommand, Erasure};
use quorate_model::partition::tier::Tier;
use quorate_model::{ClusterMap, GroupId, MetaCommand, ReplicaId};
use quorate_proto::v1::NodeErasure;
use tokio::time::Instant;
use tracing::info;

use self::metadata::MetadataErasure;
use crate::platform::background::{Background, Next, report_cause};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::routing::cluster::Cluster;
use crate::routing::status::status_of;

const POLL: Duration = Duration::from_millis(500);
/// The pause after a failed attempt to replace the node's files. It is long, because each attempt reads all files.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The time between two counts of the partitions that a finished erasure has left uncompacted.
const COUNT_PERIOD: Duration = Duration::from_secs(5);
/// The most partitions that a status names.
const NAMED_MAX: usize = 20;

/// This node's progress with erasures.
#[derive(Default)]
struct Eraser {
    /// Whether `status` has the number of the last finished erasure from the disk.
    is_loaded: bool,
    status: NodeErasure,
    /// The unfinished erasure, with the cluster map that requested it.
    pursued: Option<(Arc<ClusterMap>, MetadataErasure)>,
    /// When the uncompacted partitions were last counted.
    counted_at: Option<Instant>,
}

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>) {
    tasks.repeat("erasure", Duration::ZERO, Arc::clone(cluster), |cluster, eraser| Box::pin(erase(cluster, eraser)));
    tasks.every("regular_erasure", 2 * POLL, Arc::clone(cluster), |cluster, (): &mut ()| {
        Box::pin(start_regular(cluster))
    });
}

/// At the metadata leader, starts a new erasure if the cluster's interval has passed since the last erasure.
async fn start_regular(cluster: &Cluster) -> Result<(), ApiError> {
    let Erasure { number, time_ms: last_ms, every_ms, .. } = cluster.map.current().erasure();
    let time_ms = cluster.env.wall_clock_ms();
    let is_due = every_ms.is_some_and(|ms| time_ms.abs_diff(last_ms) >= ms) && !cluster.env.is_time_uncertain();
    if is_due && cluster.router.groups().get(GroupId::METADATA).is_some_and(|it| it.leadership().is_self) {
        let command = CleanupCommand::Erase { time_ms, every_ms: None, after: Some(number) };
        cluster.change(&MetaCommand::Cleanup(Box::new(command)), Deadline::after(PEER_CALL_TIMEOUT)).await?;
    }
    Ok(())
}

/// One pass of the node's task: continues an unfinished erasure, and publishes the node's status.
async fn erase(cluster: &Cluster, eraser: &mut Eraser) -> Next {
    if !eraser.is_loaded {
        let erased = cluster.router.groups().storage().load_erasure().await.unwrap_or(0);
        eraser.status = NodeErasure { erased, prepared: erased, ..NodeErasure::default() };
        eraser.is_loaded = true;
    }

    let map = cluster.map.current();
    let number = map.erasure().number;
    let pause = if number > eraser.status.erased { pursue(cluster, map, eraser).await } else { POLL };

    // The count is repeated, because replicas open only some time after a restart, and move between nodes.
    if eraser.status.erased == number && eraser.counted_at.is_none_or(|at| at.elapsed() >= COUNT_PERIOD) {
        eraser.status.uncompacted_partitions = uncompacted(cluster, number);
        eraser.counted_at = Some(Instant::now());
    }
    cluster.cleanup.set_erasure(eraser.status.clone());
    Next::after(pause)
}

/// Continues the unfinished erasure, or begins the one that `map` requests. Returns the pause before the next pass.
async fn pursue(cluster: &Cluster, map: Arc<ClusterMap>, eraser: &mut Eraser) -> Duration {
    let Eraser { status, pursued, .. } = eraser;
    let newest = map.erasure().number;
    // The node finishes the erasure that it has begun before it takes a newer request. Otherwise frequent requests
    // could keep it from ever finishing.
    let (map, metadata) = pursued.get_or_insert_with(|| (map, MetadataErasure::new(newest)));
    let number = map.erasure().number;
    let map = Arc::clone(map);

    let unfinished = match metadata.advance(cluster).await {
        Ok(()) => unprepared(cluster, &map).await,
        Err(why) => Some(why),
    };
    let waiting = match unfinished {
        Some(why) => Some(why),
        None => {
            status.prepared = number;
            status.uncompacted_partitions = uncompacted(cluster, number);
            cluster.cleanup.set_erasure(status.clone());
            obstacle(cluster, &map).await
        }
    };
    status.activity = waiting.clone().unwrap_or_else(|| "rewrites its files".to_owned());
    cluster.cleanup.set_erasure(status.clone());
    if waiting.is_some() {
        return POLL;
    }

    let result = cluster.router.groups().storage().erase(number).await;
    report_cause(&"", result.as_ref().err().map(ToString::to_string).as_deref());
    if let Err(error) = result {
        status.activity = format!("tries again after a failure: {error}");
        return RETRY_PAUSE + POLL;
    }
    info!(number, "no file of this node holds a message that was deleted before the erasure");
    status.erased = number;
    status.activity.clear();
    *pursued = None;
    POLL
}

/// Checks whether this node's replicas may still hold a message that the last erasure in `requested` covers. Returns
/// the reason as a text for the status, or `None` if the replicas are ready.
async fn unprepared(cluster: &Cluster, requested: &ClusterMap) -> Option<String> {
    let groups = cluster.router.groups();
    let map = cluster.map.current();

    // Each replica of a partition must have been rewritten, and have purged its old log.
    let mut behind = map.replicas_on(cluster.node).filter_map(|local| {
        let id = map.partition(local.state.group)?.0;
        let number = requested.rewrite_requests(id.topic, local.state.group).erasure;
        let group = groups.get(local.state.group);
        let is_ready = |it: &quorate_consensus::RaftGroup| {
            let is_erased = |tier: &Tier| !tier.is_used() || tier.erased >= number;
            it.look(|machine| machine.rewrites().fulfilled.erasure >= number && is_erased(machine.tier())) == Some(true)
                && it.is_purged()
        };
        (number > 0 && !group.as_ref().is_some_and(is_ready))
            .then(|| Some(format!("{}/{}", map.topic_by_id(id.topic)?.name, id.index)))?
    });
    if let Some(first) = behind.next() {
        let others = match behind.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        return Some(format!("waits for the rewrite of {first}{others}; `quorate topic get` shows its progress"));
    }

    if !groups.storage().diverged_copies().is_empty() {
        return Some("keeps a diverged copy, which an operator must delete first".to_owned());
    }

    // The storage must have no replica left that the cluster map has removed from this node.
    let placed: BTreeSet<_> = map.replicas_on(cluster.node).map(|local| local.replica).collect();
    let is_obsolete = |replica: ReplicaId, group: Option<GroupId>| {
        if group == Some(GroupId::METADATA) {
            map.is_replica_removed(GroupId::METADATA, replica)
        } else {
            !placed.contains(&replica)
        }
    };
    match groups.storage().replicas_with_groups().await {
        Ok(stored) => {
            let has_obsolete = stored.iter().any(|(replica, group)| is_obsolete(*replica, *group));
            has_obsolete.then(|| "waits until its replicas of deleted topics and finished moves are removed".to_owned())
        }
        Err(error) => Some(format!("can't list its replicas: {error}")),
    }
}

/// Counts the compacted partitions in which an erasure has left replaced messages, and names the first ones.
fn uncompacted(cluster: &Cluster, erasure: u64) -> Vec<String> {
    let map = cluster.map.current();
    let mut groups = cluster.router.groups().list();
    groups.retain(|group| {
        erasure > 0 && group.look(|machine| machine.rewrites().fulfilled.erasure_without_compaction) >= Some(erasure)
    });
    cluster.cleanup.uncompacted_replicas.store(groups.len() as u64, Ordering::Relaxed);
    let names = groups.iter().filter_map(|group| {
        let id = map.partition(group.id())?.0;
        Some(format!("{}/{}", map.topic_by_id(id.topic)?.name, id.index))
    });
    names.take(NAMED_MAX).collect()
}

/// The reason why the node can't replace its files yet, although its own replicas are ready; `None` if it can.
async fn obstacle(cluster: &Cluster, requested: &ClusterMap) -> Option<String> {
    // Until every other node has purged its logs, the move of a replica could bring their deleted messages here.
    let map = cluster.map.current();
    let number = requested.erasure().number;
    let others = map.nodes.keys().filter(|node| **node != cluster.node && cluster.is_up(**node));
    let behind = others.map(async |node| {
        let status = status_of(cluster, *node).await?.erasure?;
        (status.prepared < number).then_some(*node)
    });
    if let Some(node) = join_all(behind.collect::<Vec<_>>()).await.into_iter().flatten().next() {
        return Some(format!("waits for the rewrites of node {node}"));
    }

    if let Err(error) = crate::features::tier::task::deleted::erase(cluster).await {
        return Some(format!("waits to delete the objects of deleted topics: {}", error.message()));
    }

    // RocksDB deletes its old blob files only when all of their entries have moved to new files, so it needs space for
    // both.
    let gauges = cluster.router.groups().storage().metrics().engine;
    let is_table = |name: &str| name.ends_with("live-blob-file-size") || name.ends_with("total-sst-files-size");
    let needed: u64 = gauges.iter().filter(|(name, _)| is_table(name)).map(|(_, bytes)| bytes).sum();
    let space = cluster.env.disk_space(&cluster.config.data_dir)?;
    let free = space.free.saturating_sub(space.reserve());
    (free < needed)
        .then(|| format!("needs {needed} free bytes beyond its disk's reserve to rewrite its files, and has {free}"))
}
