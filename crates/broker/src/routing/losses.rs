//! Tells a partition's other replicas when retention has removed messages that a filtered subscription still needed, so
//! that the next leader reports that loss too. Followers see the counter of lost messages themselves, but only the
//! leader knows whether the filter matched any of them.
//!
//! Each replica sends a loss again at every sample of the node's statistics, for as long as the loss is reported. A
//! replica that has missed a call, or has restarted, learns of the loss from the next call.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use quorate_model::{GroupId, NodeId, Retention, SubscriptionId};
use quorate_proto::internal::{LossDetails, RecordLossesRequest, RecordLossesResponse, SubscriptionLoss};
use tokio::time::Instant;

use super::cluster::Cluster;
use super::peers::Traffic;
use crate::platform::background::report;
use crate::platform::error::ApiError;
use crate::platform::forecasts::Loss;
use crate::platform::limits::PEER_CALL_TIMEOUT;

/// Sends the recent losses of filtered subscriptions to the other replicas that are up.
pub(crate) async fn send(cluster: &Cluster) {
    let map = cluster.map.current();
    let mut losses = cluster.forecasts.losses.all();
    losses.retain(|pair, _| map.subscription_by_id(pair.1).is_some_and(|it| !it.filter.is_empty()));

    let mut by_node = BTreeMap::<NodeId, RecordLossesRequest>::new();
    for (pair, loss) in losses {
        let sent = SubscriptionLoss {
            group_id: pair.0.get(),
            subscription_id: pair.1.get(),
            messages: loss.messages,
            details: Some(details_of(&loss)),
        };
        let nodes = map.group(pair.0).into_iter().flat_map(|it| &it.replicas).map(|replica| replica.node);
        for node in nodes.filter(|node| *node != cluster.node && cluster.is_up(*node)) {
            by_node.entry(node).or_default().losses.push(sent);
        }
    }

    let calls = by_node.into_iter().map(|(node, request)| async move {
        let result = call(cluster, node, request).await;
        report(format!("losses for node {node}"), &result);
    });
    join_all(calls).await;
}

async fn call(cluster: &Cluster, node: NodeId, request: RecordLossesRequest) -> Result<(), ApiError> {
    let Some(mut client) = cluster.peers.client(node, Traffic::Control) else { return Ok(()) };
    let answer = tokio::time::timeout(PEER_CALL_TIMEOUT, client.record_losses(request)).await;
    answer.map_err(|_| ApiError::expired())?.map(drop).map_err(|status| ApiError::from_peer(node, &status))
}

/// Records the losses that another replica has sent.
pub(crate) fn record(cluster: &Cluster, request: &RecordLossesRequest) -> RecordLossesResponse {
    for sent in &request.losses {
        let pair = (GroupId::new(sent.group_id), SubscriptionId::new(sent.subscription_id));
        let Some(retention) = cluster.retention_of(pair.0) else { continue };
        let loss = sent.details.map(|details| loss_of(sent.messages, details));
        if let Some(loss) = loss.filter(|loss| loss.is_reported(Some(retention))) {
            cluster.forecasts.losses.merge(pair, loss);
        }
    }
    RecordLossesResponse {}
}

fn details_of(loss: &Loss) -> LossDetails {
    LossDetails {
        age_ms: u64::try_from(loss.last_at.elapsed().as_millis()).unwrap_or(u64::MAX),
        retention_age_ms: loss.retention.age_ms,
        retention_bytes: loss.retention.bytes,
        retention_messages: loss.retention.messages,
    }
}

fn loss_of(messages: u64, details: LossDetails) -> Loss {
    let now = Instant::now();
    let retention = Retention {
        age_ms: details.retention_age_ms,
        bytes: details.retention_bytes,
        messages: details.retention_messages,
    };
    Loss { messages, last_at: now.checked_sub(Duration::from_millis(details.age_ms)).unwrap_or(now), retention }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::forecasts::Losses;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn sending_a_loss_of_messages_between_replicas_does_not_prolong_its_report() {
        let retention = Retention { messages: Some(10), ..Retention::UNLIMITED };
        let pass = |from: &Losses<u8>, to: &Losses<u8>| {
            for (key, loss) in from.all() {
                to.merge(key, loss_of(loss.messages, details_of(&loss)));
            }
        };
        let leader = Losses::default();
        let follower = Losses::default();
        leader.set(1, 100, retention);

        tokio::time::advance(14 * MINUTE).await;
        pass(&leader, &follower);
        pass(&follower, &leader);
        follower.expire(|_| Some(retention));
        assert_eq!(follower.recent(&1), 100);
        assert!(!follower.all()[&1].is_reported(Some(Retention::UNLIMITED)), "a longer retention ends the report");

        tokio::time::advance(2 * MINUTE).await;
        for replica in [leader, follower] {
            replica.expire(|_| Some(retention));
            assert_eq!(replica.recent(&1), 0);
        }
    }
}
