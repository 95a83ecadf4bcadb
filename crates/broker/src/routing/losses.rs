//! Passes the losses of filtered subscriptions from a leader to its followers, so that the next leader reports them.
//! Followers see the counter of lost messages too, but don't know whether the filter matched any.

use std::collections::BTreeMap;

use futures::future::join_all;
use quorate_model::{GroupId, NodeId, SubscriptionId};
use quorate_proto::internal::{RecordLossesRequest, RecordLossesResponse, SubscriptionLoss};

use super::cluster::Cluster;
use super::peers::Traffic;
use crate::platform::forecasts::Pair;
use crate::platform::limits::PEER_CALL_TIMEOUT;

/// Sends the recent losses of these pairs to the other replicas. One that is down doesn't get them.
pub(crate) async fn send(cluster: &Cluster, pairs: &[Pair]) {
    let (map, mut by_node) = (cluster.map.current(), BTreeMap::<NodeId, RecordLossesRequest>::new());
    for pair in pairs {
        let messages = cluster.forecasts.losses.recent(pair);
        let loss = SubscriptionLoss { group_id: pair.0.get(), subscription_id: pair.1.get(), messages };
        let nodes = map.group(pair.0).into_iter().flat_map(|it| &it.replicas).map(|replica| replica.node);
        for node in nodes.filter(|node| messages > 0 && *node != cluster.node && cluster.is_up(*node)) {
            by_node.entry(node).or_default().losses.push(loss);
        }
    }
    let calls = by_node.into_iter().map(|(node, request)| async move {
        let mut client = cluster.peers.client(node, Traffic::Control)?;
        tokio::time::timeout(PEER_CALL_TIMEOUT, client.record_losses(request)).await.ok()
    });
    join_all(calls).await;
}

/// Records the losses that a leader has sent.
pub(crate) fn record(cluster: &Cluster, request: &RecordLossesRequest) -> RecordLossesResponse {
    for loss in &request.losses {
        let pair = (GroupId::new(loss.group_id), SubscriptionId::new(loss.subscription_id));
        if let Some(retention) = cluster.retention_of(pair.0) {
            cluster.forecasts.losses.set(pair, loss.messages, retention);
        }
    }
    RecordLossesResponse {}
}
