//! Forwards acks, nacks and extensions to a partition's leader on another node.

use std::collections::{HashMap, VecDeque};

use quorate_model::partition::subscription::deliver::Return;
use quorate_model::{AckId, GroupId, NodeId, PartitionId, SubscriptionId};
use quorate_proto::internal::SettleRequest;
use tokio::sync::oneshot;

use super::settle::to_wire;
use crate::delivery;
use crate::delivery::dispatch::{AckAction, AckKind, AckOutcome, AckResult, Dispatch, ForwardedAcks};
use crate::platform::background::spawn_scoped;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::REQUEST_TIME_MAX;
use crate::routing::peers::PeerClient;

/// Another node that leads a partition, and the subscription whose deliveries are settled there.
pub(super) struct RemoteLeader {
    pub(super) client: PeerClient,
    pub(super) node: NodeId,
    pub(super) group: GroupId,
    pub(super) partition: PartitionId,
    pub(super) subscription: SubscriptionId,
}

impl RemoteLeader {
    /// Forwards an action in a call that isn't shared with other callers.
    pub(super) async fn settle(mut self, action: &AckAction, deliveries: &[AckId]) -> Result<Vec<AckResult>, ApiError> {
        let request = SettleRequest {
            group_id: self.group.get(),
            topic_id: self.partition.topic.get(),
            partition: self.partition.index,
            subscription_id: self.subscription.get(),
            say: Some(to_wire(action, deliveries)),
            expired: matches!(action, AckAction::Expire),
            neutral: matches!(action, AckAction::Dismiss | AckAction::Nack(Return::Postponed { .. })),
        };
        let response = self.client.settle(request).await.map_err(|status| ApiError::from_peer(self.node, &status))?;
        let read = |settlement| delivery::convert::result_from_wire(settlement, action.action());
        Ok(response.get_ref().settlements.iter().filter_map(read).collect())
    }

    /// Forwards acks. To save calls, the acks that arrive while an earlier call is in flight are sent together in the
    /// next call.
    pub(super) async fn acknowledge(
        self,
        dispatch: &Dispatch,
        deliveries: &[AckId],
    ) -> Result<Vec<AckResult>, ApiError> {
        let key = (self.group, self.subscription, self.node);
        if let Some(_alone) = dispatch.forwarded_acks.begin_if_idle(key) {
            return self.settle(&AckAction::Ack, deliveries).await;
        }
        let (results, answered) = oneshot::channel();
        let acks = ForwardedAcks { deliveries: deliveries.to_vec(), results };
        if let Some(collecting) = dispatch.forwarded_acks.add(key, acks, deliveries.len()) {
            spawn_scoped(async move {
                let (callers, _in_flight) = collecting.finish().await;
                self.acknowledge_all(callers).await;
            });
        }
        answered.await.unwrap_or_else(|_| Ok(unknown(deliveries).collect()))
    }

    /// Sends the acks of several callers in one call, and gives each caller its own results.
    async fn acknowledge_all(self, callers: Vec<ForwardedAcks>) {
        let all: Vec<AckId> = callers.iter().flat_map(|caller| &caller.deliveries).copied().collect();
        let Ok(answer) = Deadline::after(REQUEST_TIME_MAX).limit(self.settle(&AckAction::Ack, &all)).await else {
            return;
        };
        // Two callers may acknowledge the same delivery. The leader then returns two results, one for each caller.
        let mut outcomes: HashMap<AckId, VecDeque<AckOutcome>> = HashMap::new();
        for result in answer.iter().flatten() {
            outcomes.entry(result.delivery).or_default().push_back(result.outcome);
        }
        for ForwardedAcks { deliveries, results } in callers {
            let known = |result: AckResult| {
                let outcome = outcomes.get_mut(&result.delivery).and_then(VecDeque::pop_front);
                outcome.map_or(result, |outcome| AckResult { outcome, ..result })
            };
            let own = answer.as_ref().map(|_| unknown(&deliveries).map(known).collect()).map_err(ApiError::clone);
            // The caller may have stopped waiting.
            let _ = results.send(own);
        }
    }
}

fn unknown(deliveries: &[AckId]) -> impl Iterator<Item = AckResult> {
    deliveries.iter().map(|delivery| AckResult {
        delivery: *delivery,
        action: AckKind::Ack,
        outcome: AckOutcome::Unknown,
    })
}
