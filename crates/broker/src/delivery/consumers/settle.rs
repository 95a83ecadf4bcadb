//! Routes acks, nacks and extensions to the actors of their partitions, and returns the results.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_model::{AckId, Executed, SubscriptionInfo};
use quorate_proto::{internal as wire, v1};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::remote_leader::RemoteLeader;
use crate::delivery::dispatch::{
    AckAction, AckOutcome, AckResult, AckSink, ConsumerSession, Dispatch, DispatchCommand,
};
use crate::log::convert::wire_duration;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::{NextHop, Routing};

/// The pauses before a deferred ack is repeated. They add up to about a second.
const DEFERRED_ACK_PAUSES_MS: [u64; 6] = [1, 4, 16, 64, 256, 640];

/// Sends the action to the local actor, which answers on the session's stream. Returns false if this node doesn't lead
/// the partition, or the actor has ended.
pub(crate) async fn settle_locally(
    dispatch: &Dispatch,
    subscription: &SubscriptionInfo,
    partition: &Partition,
    ack_action: &AckAction,
    deliveries: &[AckId],
    session: &ConsumerSession,
) -> bool {
    let Some(NextHop::Local(group)) = dispatch.cluster.router.route(partition.target(), 0) else { return false };
    let command = DispatchCommand::settle(ack_action.clone(), deliveries, &session.answers());
    dispatch.of(&group, partition, subscription).send(command).await
}

/// Sends the action to each partition's leader, and returns the results in any order. If a leader doesn't answer, its
/// deliveries get [`AckOutcome::Unknown`].
pub(crate) async fn settle_at_leaders(
    dispatch: &Dispatch,
    subscription: &SubscriptionInfo,
    ack_action: &AckAction,
    deliveries: Vec<AckId>,
    deadline: Deadline,
) -> Vec<AckResult> {
    let mut by_partition: BTreeMap<_, Vec<AckId>> = BTreeMap::new();
    for delivery in deliveries {
        by_partition.entry(delivery.partition).or_default().push(delivery);
    }
    stream::iter(by_partition)
        .map(|(id, deliveries)| async move {
            let action = ack_action.action();
            let all =
                |outcome| deliveries.iter().map(move |delivery| AckResult { delivery: *delivery, action, outcome });
            match dispatch.cluster.partition(id.topic, id.index).await {
                Ok(partition) => {
                    let asked = ask(dispatch, subscription, &partition, ack_action, &deliveries, deadline).await;
                    let mut results = asked.unwrap_or_else(|_| all(AckOutcome::Unknown).collect());
                    if matches!(ack_action, AckAction::Ack) && results.iter().any(is_deferred) {
                        Box::pin(resolve_deferred(dispatch, subscription, &partition, &mut results, deadline)).await;
                    }
                    results
                }
                Err(_) => all(AckOutcome::Invalid).collect(),
            }
        })
        .buffer_unordered(PEER_CALLS_AT_ONCE)
        .concat()
        .await
}

fn is_deferred(result: &AckResult) -> bool {
    result.outcome == AckOutcome::Deferred
}

/// Repeats the acks that wait for earlier messages of their ordering keys, to learn their outcomes. An ack that still
/// waits in the end gets [`AckOutcome::Unknown`].
///
/// The leader doesn't hold back its answer instead, because the earlier ack may be queued behind this call.
async fn resolve_deferred(
    dispatch: &Dispatch,
    subscription: &SubscriptionInfo,
    partition: &Partition,
    results: &mut Vec<AckResult>,
    deadline: Deadline,
) {
    for pause_ms in DEFERRED_ACK_PAUSES_MS {
        let deferred: Vec<AckId> =
            results.iter().filter(|result| is_deferred(result)).map(|result| result.delivery).collect();
        if deferred.is_empty() || deadline.limit(sleep(Duration::from_millis(pause_ms))).await.is_err() {
            break;
        }
        let Ok(repeated) = ask(dispatch, subscription, partition, &AckAction::Ack, &deferred, deadline).await else {
            break;
        };
        results.retain(|result| !is_deferred(result));
        results.extend(repeated.into_iter().map(|result| match result.outcome {
            // The deferred ack has taken effect together with the earlier one.
            AckOutcome::AlreadySettled => AckResult { outcome: AckOutcome::Done, ..result },
            _ => result,
        }));
    }
    results.iter_mut().filter(|result| is_deferred(result)).for_each(|result| result.outcome = AckOutcome::Unknown);
}

/// Applies the action to deliveries of one partition, at its leader on this node or on another.
async fn ask(
    dispatch: &Dispatch,
    subscription: &SubscriptionInfo,
    partition: &Partition,
    ack_action: &AckAction,
    deliveries: &[AckId],
    deadline: Deadline,
) -> Result<Vec<AckResult>, ApiError> {
    // Every action is safe to repeat at the next leader, and the caller reports any error as an unknown outcome.
    dispatch
        .cluster
        .ask_leader(partition, Routing::Forward, deadline, Executed::No, |leader| async {
            match leader {
                Leader::Local(group) => {
                    let (answers, mut answered) = mpsc::unbounded_channel();
                    let command = DispatchCommand::settle(ack_action.clone(), deliveries, &AckSink::Alone(answers));
                    if !dispatch.of(&group, partition, subscription).send(command).await {
                        return Err(ApiError::no_leader(&partition.label()));
                    }
                    let mut all = Vec::with_capacity(deliveries.len());
                    while let Some(one) = answered.recv().await {
                        all.push(one);
                    }
                    Ok(all)
                }
                Leader::Remote(leader, client) => {
                    let group = partition.group;
                    let partition = partition.id;
                    let subscription = subscription.id;
                    let to = RemoteLeader { client, node: leader.node, group, partition, subscription };
                    match ack_action {
                        AckAction::Ack => to.acknowledge(dispatch, deliveries).await,
                        _ => to.settle(ack_action, deliveries).await,
                    }
                }
            }
        })
        .await
}

pub(super) fn to_wire(ack_action: &AckAction, deliveries: &[AckId]) -> wire::settle_request::Say {
    use quorate_model::partition::subscription::deliver::{Return, StepAttempt};

    let ack_ids = deliveries.iter().map(ToString::to_string).collect();
    match ack_action {
        AckAction::AckInOrder => wire::settle_request::Say::AckInOrder(v1::Ack { ack_ids }),
        AckAction::Ack | AckAction::Expire | AckAction::Dismiss => wire::settle_request::Say::Ack(v1::Ack { ack_ids }),
        AckAction::JudgeStep { attempt, error } => {
            let error = error.clone();
            let last = *attempt == StepAttempt::Last;
            wire::settle_request::Say::JudgeStep(wire::JudgeStep { ack_ids, error, last })
        }
        AckAction::Nack(Return::Postponed { pause_ms, error }) => {
            to_wire(&AckAction::Nack(Return::Failed { pause_ms: Some(*pause_ms), error: error.clone() }), deliveries)
        }
        AckAction::Nack(Return::Failed { pause_ms, error } | Return::Unanswered { pause_ms, error }) => {
            wire::settle_request::Say::Nack(v1::Nack {
                ack_ids,
                pause: pause_ms.and_then(wire_duration),
                error: error.clone(),
                ..v1::Nack::default()
            })
        }
        AckAction::Nack(Return::DeadLetter { error }) => {
            let error = error.clone();
            wire::settle_request::Say::Nack(v1::Nack { ack_ids, error, dead_letter: true, ..v1::Nack::default() })
        }
        AckAction::Nack(Return::Untouched) => {
            wire::settle_request::Say::Nack(v1::Nack { ack_ids, untouched: true, ..v1::Nack::default() })
        }
        AckAction::Extend { for_ms } => {
            wire::settle_request::Say::Extend(v1::Extend { ack_ids, ack_deadline: wire_duration(*for_ms) })
        }
    }
}
