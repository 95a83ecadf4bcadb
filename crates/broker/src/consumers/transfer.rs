//! Sends a partition's leases to its possible next leaders, before the leadership is transferred (ADR 0107).

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_consensus::{BeforeTransfer, RaftGroup};
use quorate_model::NodeId;
use quorate_proto::internal::TransferLeasesRequest;
use tokio::time::timeout;
use tracing::debug;

use super::settle::settle_at_leaders;
use crate::background::spawn_scoped;
use crate::dispatch::Dispatch;
use crate::limits::{LEASE_TRANSFER_TIMEOUT, SETTLEMENT_TIMEOUT};
use crate::routing::peers::Traffic;

impl BeforeTransfer for Dispatch {
    fn prepare(self: Arc<Self>, group: RaftGroup, successor: NodeId) -> BoxFuture<'static, Box<dyn Send>> {
        Box::pin(async move {
            let (transfer, is_new) = self.begin_transfer(&group, |dispatch, subscription, action, ids, deadline| {
                Box::pin(settle_at_leaders(dispatch, subscription, action, ids, deadline))
            });
            if is_new {
                transfer.end_actors().await;
                let leases = transfer.take_leases().collect();
                let request = TransferLeasesRequest { group_id: group.id().get(), term: transfer.term, leases };
                // Another replica takes over if the successor stops or is slow.
                let map = self.cluster.map.current();
                let nodes = map.group(group.id()).into_iter().flat_map(|it| &it.replicas).map(|it| it.node);
                for node in nodes.filter(|node| ![successor, self.cluster.node].contains(node)) {
                    if !request.leases.is_empty() {
                        spawn_scoped(send(Arc::clone(&self), node, request.clone()));
                    }
                }
                send(self, successor, request).await;
            } else {
                // Two candidates would split the vote, and the leases count only in the next term.
                let mut leadership = group.watch_leadership();
                let moved = leadership.wait_for(|now| !now.is_self || now.term != transfer.term);
                let _ = timeout(SETTLEMENT_TIMEOUT, moved).await.map(drop);
            }
            Box::new(transfer) as Box<dyn Send>
        })
    }
}

async fn send(dispatch: Arc<Dispatch>, node: NodeId, request: TransferLeasesRequest) {
    let (group, client) = (request.group_id, dispatch.cluster.peers.client(node, Traffic::Control));
    let Some(mut client) = client.filter(|_| !request.leases.is_empty()) else { return };
    let sent = timeout(LEASE_TRANSFER_TIMEOUT, client.transfer_leases(request)).await;
    if !matches!(sent, Ok(Ok(_))) {
        debug!(group, %node, ?sent, "the leases weren't transferred, so they end if that node takes over");
    }
}
