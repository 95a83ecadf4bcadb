//! Finds the blobs to which the messages of pending transactions refer. Those messages are in no topic yet, so a search
//! of the topics would take their blobs for unused.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_model::blob::BlobId;
use quorate_model::partition::Payload;
use quorate_model::{ClusterMap, GroupId, NodeId, Reason};
use quorate_proto::internal::{ListPendingRequest, ListPendingResponse};

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::REQUEST_TIME_MAX;
use crate::platform::yielding::pace_decompression;
use crate::routing::cluster::Cluster;
use crate::routing::peers::Traffic;

/// The most blobs that one request to a node asks about.
const BLOBS_AT_ONCE: usize = 10_000;

/// Returns the `tokens` of the blobs to which a half message or an outbox entry refers. Fails unless every partition
/// has answered.
pub(crate) async fn find(cluster: &Cluster, map: &ClusterMap, tokens: &[u128]) -> Result<BTreeSet<u128>, ApiError> {
    let groups = || map.groups().map(|state| state.group).filter(|group| *group != GroupId::METADATA);
    let leaders: BTreeSet<NodeId> = groups().filter_map(|group| Some(cluster.router.leader(group)?.node)).collect();
    let mut named = BTreeSet::new();
    for blobs in tokens.chunks(BLOBS_AT_ONCE).map(encode) {
        let answers = try_join_all(leaders.iter().map(|node| ask(cluster, *node, blobs.clone()))).await?;
        let covered: BTreeSet<u64> = answers.iter().flat_map(|answer| &answer.group_ids).copied().collect();
        let missing = groups().filter(|group| !covered.contains(&group.get())).count();
        if missing > 0 {
            return Err(ApiError::new(Reason::NoLeader, format!("{missing} partitions have no leader")));
        }
        named.extend(answers.iter().flat_map(|answer| decode(&answer.named_blobs)));
    }
    Ok(named)
}

async fn ask(cluster: &Cluster, node: NodeId, blobs: Bytes) -> Result<ListPendingResponse, ApiError> {
    if node == cluster.node {
        return Ok(find_on_node(cluster, &blobs).await);
    }
    let Some(mut client) = cluster.peers.client(node, Traffic::Control) else { return Ok(Default::default()) };
    let asking = client.list_pending(ListPendingRequest { blobs, ..ListPendingRequest::default() });
    let answer = Deadline::after(REQUEST_TIME_MAX).limit(asking).await.map_err(|_| ApiError::expired())?;
    Ok(answer.map_err(|status| ApiError::from_peer(node, &status))?.into_inner())
}

/// Searches the partitions that this node leads.
pub(super) async fn find_on_node(cluster: &Cluster, blobs: &[u8]) -> ListPendingResponse {
    let wanted = decode(blobs).collect::<BTreeSet<_>>();
    let mut named = BTreeSet::new();
    let mut group_ids = Vec::new();
    for group in cluster.router.groups().list() {
        if !group.leadership().is_self || !group.has_working_leader() {
            continue;
        }
        let pending: Option<Vec<Payload>> = group.look(|machine| {
            let held = machine.commits().held().values().flat_map(|held| &held.batches).map(|(_, batch)| batch);
            held.chain(machine.outgoing().staged().map(|(_, entry)| &entry.batch)).cloned().collect()
        });
        // A batch that can't be decoded reaches no reader.
        for batch in pending.iter().flatten().filter_map(|payload| payload.batch().ok()) {
            pace_decompression(batch.header()).await;
            let records = batch.records().unwrap_or_default();
            named.extend(records.iter().filter_map(BlobId::of).map(|id| id.token).filter(|it| wanted.contains(it)));
            tokio::task::consume_budget().await;
        }
        group_ids.push(group.id().get());
    }
    ListPendingResponse { named_blobs: encode(&Vec::from_iter(named)), group_ids, ..ListPendingResponse::default() }
}

fn encode(tokens: &[u128]) -> Bytes {
    tokens.iter().flat_map(|token| token.to_le_bytes()).collect()
}

fn decode(bytes: &[u8]) -> impl Iterator<Item = u128> {
    bytes.as_chunks().0.iter().copied().map(u128::from_le_bytes)
}
