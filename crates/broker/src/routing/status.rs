//! The status that a node reports about itself and its replicas.

use futures::future::join_all;
use quorate_consensus::RaftGroup;
use quorate_model::meta::{Disk, Sizes};
use quorate_model::{ClusterMap, GroupId, NodeId, Offset};
use quorate_proto::{internal as wire, v1};

use super::cluster::Cluster;
use super::peers::Traffic;
use crate::net::tls::Certificate;
use crate::platform::error::ApiError;
use crate::platform::limits::{IN_SYNC_ENTRIES, PEER_CALL_TIMEOUT};

/// This node's status: disk space, lagging followers and unhealthy replicas.
pub(crate) fn status(cluster: &Cluster, request: wire::GetNodeStatusRequest) -> wire::GetNodeStatusResponse {
    let led = cluster.router.groups().list().into_iter().filter(|group| group.leadership().is_self);
    let sized = led.clone().filter(|_| request.with_sizes);
    let group_bytes = sized.map(|group| (group.id().get(), group.progress().borrow().local_bytes)).collect();
    let lagging = led.filter_map(|group| {
        let behind = group.followers_behind(IN_SYNC_ENTRIES).into_iter();
        let replicas: Vec<wire::LaggingReplica> = behind
            .map(|(replica, entries_behind)| wire::LaggingReplica {
                replica_id: replica.get(),
                entries_behind,
                percent_copied: group.percent_copied(entries_behind),
            })
            .collect();
        (!replicas.is_empty()).then(|| wire::LaggingGroup { group_id: group.id().get(), replicas })
    });

    let map = cluster.map.current();
    let is_sound = |group, replica| cluster.router.groups().is_sound(group, replica);
    let unsound = map.replicas_on(cluster.node).filter(|local| !is_sound(local.state.group, local.replica));
    let disk = cluster.env.disk_space(&cluster.config.data_dir).unwrap_or_default();
    let groups = cluster.router.groups();
    let copies = groups.storage().diverged_copies().into_iter();
    let certificate = cluster.certificate.as_deref();

    wire::GetNodeStatusResponse {
        disk_full_in: cluster.forecasts.disk().forecast().map(crate::platform::forecasts::wire::encode),
        certificate_expires_ms: certificate.and_then(Certificate::expires_ms).unwrap_or(0),
        certificate_problem: certificate.and_then(Certificate::problem).map(|it| it.to_string()).unwrap_or_default(),
        differing_group_ids: groups.list().iter().filter(|it| it.differs()).map(|it| it.id().get()).collect(),
        diverged_copies: copies
            .map(|it| v1::DivergedCopy { name: name_of(&map, it.group), time_ms: it.time_ms })
            .collect(),
        disk_is_slow: groups.has_slow_disk(cluster.node),
        disk_bytes: disk.total,
        disk_free_bytes: disk.free,
        lagging: lagging.collect(),
        unsound_group_ids: unsound.map(|local| local.state.group.get()).collect(),
        started_ms: cluster.config.started_ms,
        map_version: map.version,
        erasure: Some(cluster.cleanup.erasure(&cluster.map.current())),
        group_bytes,
        task_failures: cluster.background.failures().current(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: cluster.config.info.level,
        holds_upgrade: cluster.holds_upgrade(&map),
        needs_secured_cluster: cluster.config.exposed_listener.is_some(),
        // `Broker` holds the state of the turn to stop, and the peer service fills it in before it answers another
        // node.
        stop_turn: wire::StopTurnState::Unspecified.into(),
    }
}

fn name_of(map: &ClusterMap, group: GroupId) -> String {
    let partition =
        map.partition(group).and_then(|(it, _)| Some(format!("{}/{}", map.topic_by_id(it.topic)?.name, it.index)));
    partition
        .unwrap_or_else(|| if group == GroupId::METADATA { "metadata".to_owned() } else { format!("group {group}") })
}

/// Deletes the old copies of diverged replicas, which this node has kept for an operator to inspect.
pub(crate) async fn delete_diverged_copies(cluster: &Cluster) -> Result<v1::DeleteDivergedCopiesResponse, ApiError> {
    let deleted = cluster.router.groups().storage().delete_diverged_copies().await;
    let deleted = deleted.map_err(|error| ApiError::internal(error.to_string()))?;
    tracing::info!(deleted, "an operator has deleted the diverged copies");
    Ok(v1::DeleteDivergedCopiesResponse { deleted: u32::try_from(deleted).unwrap_or(u32::MAX) })
}

/// The status of any node; `None` if it doesn't answer.
pub(crate) async fn status_of(cluster: &Cluster, node: NodeId) -> Option<wire::GetNodeStatusResponse> {
    ask(cluster, node, wire::GetNodeStatusRequest::default()).await
}

/// Asks the nodes that are up for the sizes of their disks and partitions, and stores the answers in `sizes`. Removes
/// the entries of nodes and partitions that no longer exist.
pub(crate) async fn update_sizes(cluster: &Cluster, sizes: &mut Sizes) {
    let map = cluster.map.current();
    let request = wire::GetNodeStatusRequest { with_sizes: true };
    let up = map.nodes.keys().copied().filter(|node| cluster.is_up(*node));
    let answers = join_all(up.map(|node| async move { Some((node, ask(cluster, node, request).await?)) })).await;
    for (node, answer) in answers.into_iter().flatten() {
        sizes.disks.insert(node, Disk { bytes: answer.disk_bytes, free_bytes: answer.disk_free_bytes });
        sizes.groups.extend(answer.group_bytes.into_iter().map(|(group, bytes)| (GroupId::new(group), bytes)));
    }
    sizes.disks.retain(|node, _| map.nodes.contains_key(node));
    sizes.groups.retain(|group, _| map.group(*group).is_some());
}

async fn ask(
    cluster: &Cluster,
    node: NodeId,
    request: wire::GetNodeStatusRequest,
) -> Option<wire::GetNodeStatusResponse> {
    if node == cluster.node {
        return Some(status(cluster, request));
    }
    let mut client = cluster.peers.client(node, Traffic::Control)?;
    let asked = client.get_node_status(request);
    Some(tokio::time::timeout(PEER_CALL_TIMEOUT, asked).await.ok()?.ok()?.into_inner())
}

/// Where a replica's log begins and ends, as far as it has been applied here.
pub(crate) fn offsets(group: &RaftGroup) -> wire::GetOffsetsResponse {
    let progress = group.progress();
    let now = progress.borrow();
    wire::GetOffsetsResponse {
        log_start_offset: Offset::get(now.log_start),
        end_offset: Offset::get(now.end),
        bytes: now.bytes,
        deleted: now.deleted,
        removed_before_offset: Offset::get(now.removed_before),
        cleanup: None,
    }
}

/// Like [`offsets`], with the status of the cleanup in a partition that this node leads.
pub(crate) fn offsets_and_cleanup(cluster: &Cluster, group: &RaftGroup) -> wire::GetOffsetsResponse {
    let map = cluster.map.current();
    let cleanup = cluster.cleanup.of(group, &map, cluster.env.wall_clock_ms());
    wire::GetOffsetsResponse { cleanup, ..offsets(group) }
}
