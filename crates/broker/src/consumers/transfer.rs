//! Sends a partition's leases to its next leader, before the leadership is transferred (ADR 0107).

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_consensus::{BeforeTransfer, RaftGroup};
use quorate_model::NodeId;
use quorate_proto::internal::TransferLeasesRequest;
use tokio::time::timeout;
use tracing::debug;

use super::settle::settle_at_leaders;
use crate::dispatch::Dispatch;
use crate::limits::LEASE_TRANSFER_TIMEOUT;
use crate::routing::peers::Traffic;

impl BeforeTransfer for Dispatch {
    fn prepare(self: Arc<Self>, group: RaftGroup, successor: NodeId) -> BoxFuture<'static, Box<dyn Send>> {
        Box::pin(async move {
            let (transfer, is_new) = self.begin_transfer(&group, |dispatch, subscription, action, ids, deadline| {
                Box::pin(settle_at_leaders(dispatch, subscription, action, ids, deadline))
            });
            if is_new {
                let _prepared = transfer.prepared.clone().drop_guard();
                transfer.end_actors().await;
                let leases = transfer.take_leases().collect();
                let request = TransferLeasesRequest { group_id: group.id().get(), term: transfer.term, leases };
                send(&self, successor, request).await;
            }
            transfer.prepared.cancelled().await;
            Box::new(transfer) as Box<dyn Send>
        })
    }
}

async fn send(dispatch: &Dispatch, successor: NodeId, request: TransferLeasesRequest) {
    let (group, client) = (request.group_id, dispatch.cluster.peers.client(successor, Traffic::Control));
    let Some(mut client) = client.filter(|_| !request.leases.is_empty()) else { return };
    let sent = timeout(LEASE_TRANSFER_TIMEOUT, client.transfer_leases(request)).await;
    if !matches!(sent, Ok(Ok(_))) {
        debug!(group, %successor, ?sent, "the leases weren't transferred, so they end");
    }
}
