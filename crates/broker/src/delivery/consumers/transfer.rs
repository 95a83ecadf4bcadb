//! Sends a partition's leases to its possible next leaders, before the leadership is transferred
//! (docs/design/delivery.md).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_consensus::env::REDIAL_PAUSE;
use quorate_consensus::{BeforeTransfer, PreparedTransfer, RaftGroup};
use quorate_model::NodeId;
use quorate_proto::internal::TransferLeasesRequest;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tracing::debug;

use super::settle::settle_at_leaders;
use crate::delivery::dispatch::Dispatch;
use crate::platform::background::spawn_scoped;
use crate::platform::limits::{LEASE_TRANSFER_TIMEOUT, SETTLEMENT_TIMEOUT};
use crate::routing::peers::Traffic;

impl BeforeTransfer for Dispatch {
    fn prepare(self: Arc<Self>, group: RaftGroup, successor: NodeId) -> BoxFuture<'static, PreparedTransfer> {
        Box::pin(async move {
            let (transfer, is_new) = self.begin_transfer(&group, |dispatch, subscription, action, ids, deadline| {
                Box::pin(settle_at_leaders(dispatch, subscription, action, ids, deadline))
            });

            let mut sent = BTreeMap::new();
            if is_new {
                transfer.end_actors().await;
                let leases = transfer.take_leases().collect();
                let request = TransferLeasesRequest { group_id: group.id().get(), term: transfer.term, leases };
                // The other replicas get the leases too, because one of them becomes the leader if the successor stops
                // or is slow.
                let map = self.cluster.map.current();
                let nodes = map.group(group.id()).into_iter().flat_map(|it| &it.replicas).map(|it| it.node);
                for node in nodes.filter(|node| ![successor, self.cluster.node].contains(node)) {
                    if !request.leases.is_empty() {
                        sent.insert(
                            node,
                            spawn_scoped(send(Arc::clone(&self), node, request.clone())).map(drop).shared(),
                        );
                    }
                }
                send(self, successor, request).await;
            } else {
                // Another transfer of this partition is in progress, so wait for it. A second candidate would split the
                // vote and cost a term, and the leases are valid only in the very next term.
                let mut leadership = group.watch_leadership();
                let moved = leadership.wait_for(|now| !now.is_self || now.term != transfer.term);
                let _ = timeout(SETTLEMENT_TIMEOUT, moved).await.map(drop);
            }

            // The transfer lasts as long as this closure. Its future ends once the leases have been sent to `node`.
            Box::new(move |node| {
                let _lasts_as_long = &transfer;
                let sent = sent.get(&node).cloned();
                futures::future::OptionFuture::from(sent).map(drop).boxed()
            }) as PreparedTransfer
        })
    }
}

async fn send(dispatch: Arc<Dispatch>, node: NodeId, request: TransferLeasesRequest) {
    let group = request.group_id;
    let client = dispatch.cluster.peers.client(node, Traffic::Control);
    let Some(mut client) = client.filter(|_| !request.leases.is_empty()) else { return };
    let sending = async {
        let mut sent = client.transfer_leases(request.clone()).await;
        // The first call may have used a connection from before the other node's restart.
        if sent.is_err() {
            sent = client.transfer_leases(request.clone()).await;
        }
        // If a dial failed just before the node came back, the channel refuses calls until its pause is over.
        if sent.as_ref().is_err_and(|status| status.code() == Code::Unavailable) && dispatch.cluster.is_up(node) {
            sleep(REDIAL_PAUSE).await;
            sent = client.transfer_leases(request).await;
        }
        sent
    };
    let sent = timeout(LEASE_TRANSFER_TIMEOUT, sending).await;
    if !matches!(sent, Ok(Ok(_))) {
        debug!(group, %node, ?sent, "the leases weren't transferred, so they end if that node takes over");
    }
}
