//! Turns the acknowledgements of a share session into acks, nacks and extensions.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use quorate_model::partition::subscription::deliver::Return;
use quorate_model::{AckId, Offset, PartitionId, Reason, SubscriptionId};
use tokio::time::Instant;

use super::{ShareError, ShareRequest};
use crate::delivery::dispatch::{AckAction, AckOutcome};
use crate::features::kafka::engine::share_sessions::{HeldRecord, SessionState};
use crate::platform::error::ApiError;
use crate::session::Session;

/// How long acknowledgements wait for their commit. It is short, because the same response carries the records of other
/// partitions.
const COMMIT_WAIT: Duration = Duration::from_secs(5);

/// The last error of a record that its member has released.
const RELEASED: &str = "released";

/// The last error of a record that its member has rejected.
const REJECTED: &str = "rejected";

/// The type of a member's acknowledgement of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AckType {
    /// The client has found no record at the offset. It counts as a release, so that no record is lost by it.
    Gap,
    /// The record is handled.
    Accept,
    /// The attempt has failed.
    Release,
    /// The attempt has failed, and a further attempt is useless. The record becomes a dead letter.
    Reject,
    /// The member needs more time.
    Renew,
}

/// The acknowledgements of a range of offsets.
#[derive(Clone, Debug)]
pub struct AckBatch {
    /// The first offset.
    pub first: Offset,
    /// The last offset.
    pub last: Offset,
    /// One type for all offsets, or one for each.
    pub types: Vec<AckType>,
}

/// The outcome of each partition's acknowledgements.
pub type Acknowledgements = BTreeMap<PartitionId, Result<(), ShareError>>;

type Actions = BTreeMap<(SubscriptionId, AckType), Vec<HeldRecord>>;

impl Session {
    /// Settles records that a session holds. An acknowledgement of a record that isn't held fails its partition, but
    /// the other acknowledgements still take effect. The session no longer holds the records when this function
    /// returns, even before the returned future is awaited.
    pub fn acknowledge_shared<'a>(
        &'a self,
        request: &'a ShareRequest,
        partitions: BTreeMap<PartitionId, Vec<AckBatch>>,
    ) -> BoxFuture<'a, Acknowledgements> {
        let mut outcomes = Acknowledgements::new();
        let mut actions = Actions::new();
        let mut state = request.session.state.lock();
        for (partition, batches) in partitions {
            let outcome = take(&mut state, partition, batches, &mut actions);
            let is_deleted = outcome.is_err() && self.cluster.map.current().topic_by_id(partition.topic).is_none();
            let deleted = || Err(ApiError::new(Reason::TopicNotFound, "the topic was deleted").into());
            outcomes.insert(partition, if is_deleted { deleted() } else { outcome });
        }
        state.has_acknowledged |= !actions.is_empty();
        drop(state);
        Box::pin(async move {
            let settled = actions
                .into_iter()
                .map(|((subscription, kind), held)| self.settle_held(request, subscription, kind, held));
            for (partition, error) in join_all(Vec::from_iter(settled)).await.into_iter().flatten() {
                outcomes.insert(partition, Err(error));
            }
            outcomes
        })
    }

    /// Settles held records of one subscription with one type of acknowledgement. Returns the partitions in which that
    /// has failed.
    async fn settle_held(
        &self,
        request: &ShareRequest,
        subscription: SubscriptionId,
        kind: AckType,
        held: Vec<HeldRecord>,
    ) -> BTreeMap<PartitionId, ShareError> {
        let all = |error: ShareError| held.iter().map(|it| (it.ack_id.partition, error.clone())).collect();
        let Some(subscription) = self.cluster.map.current().subscription_by_id(subscription).cloned() else {
            return all(ApiError::subscription_not_found(&subscription).into());
        };

        let action = match kind {
            AckType::Accept => AckAction::Ack,
            AckType::Gap | AckType::Release => {
                AckAction::Nack(Return::Failed { pause_ms: None, error: RELEASED.to_owned() })
            }
            AckType::Reject => AckAction::Nack(Return::DeadLetter { error: REJECTED.to_owned() }),
            AckType::Renew => AckAction::Extend { for_ms: subscription.ack_deadline_ms },
        };
        let until = Instant::now() + Duration::from_millis(subscription.ack_deadline_ms);
        let ids: Vec<AckId> = held.iter().map(|it| it.ack_id).collect();
        let results = match self.settle(&subscription, &action, ids, self.deadline.within(COMMIT_WAIT)).await {
            Ok(results) => results,
            Err(error) => return all(error.into()),
        };

        let mut failures = BTreeMap::new();
        let mut state = request.session.state.lock();
        for result in results {
            let partition = result.delivery.partition;
            let offset = result.delivery.position.offset();
            let outcome = match result.outcome {
                // Retention or DeleteRecords has removed the record while the member held it. As in Kafka, that is no
                // error.
                AckOutcome::AlreadySettled if self.is_before_log_start(partition, offset) => AckOutcome::Done,
                outcome => outcome,
            };
            match (outcome, kind) {
                (AckOutcome::Done, AckType::Renew) => {
                    let renewed = state.held(partition, &(offset..=offset)).next();
                    renewed.into_iter().for_each(|held| state.hold(HeldRecord { until, ..held }));
                }
                (AckOutcome::Done, _) => {}
                (AckOutcome::Unknown, _) => _ = failures.insert(partition, ApiError::no_leader("the partition").into()),
                _ => _ = failures.entry(partition).or_insert(ShareError::NotHeld),
            }
        }
        failures
    }

    /// Whether retention or DeleteRecords has removed an offset from this node's replica of a partition.
    fn is_before_log_start(&self, partition: PartitionId, offset: Offset) -> bool {
        let map = self.cluster.map.current();
        let state = map.topic_by_id(partition.topic).and_then(|topic| topic.partition(partition.index));
        let Some(replica) = state.and_then(|state| self.cluster.router.groups().get(state.group)) else { return false };

        let progress = replica.progress();
        offset < progress.borrow().log_start
    }
}

/// Moves the acknowledged records of one partition from a session to `actions`. A renewed record also stays in the
/// session. Only the held records are visited, so a huge range of offsets costs no more than a small one.
fn take(
    state: &mut SessionState,
    partition: PartitionId,
    mut batches: Vec<AckBatch>,
    actions: &mut Actions,
) -> Result<(), ShareError> {
    // The Go client franz-go doesn't sort its ranges.
    batches.sort_by_key(|batch| batch.first);
    check(&batches)?;
    let mut outcome = Ok(());
    for AckBatch { first, last, types } in batches {
        let type_of = |offset: Offset| {
            usize::try_from(offset.get() - first.get()).ok().and_then(|at| types.get(at)).unwrap_or(&types[0])
        };
        let mut missing = match types[..] {
            [AckType::Gap] => 0,
            [_] => (last.get() - first.get()).saturating_add(1),
            _ => types.iter().filter(|kind| **kind != AckType::Gap).count() as u64,
        };
        for held in Vec::from_iter(state.held(partition, &(first..=last))) {
            let kind = *type_of(held.ack_id.position.offset());
            missing -= u64::from(kind != AckType::Gap);
            if kind != AckType::Renew {
                state.remove(&held.ack_id);
            }
            actions.entry((held.ack_id.subscription, kind)).or_default().push(held);
        }
        if missing > 0 {
            outcome = Err(ShareError::NotHeld);
        }
    }
    outcome
}

fn check(sorted: &[AckBatch]) -> Result<(), ApiError> {
    let invalid = |batch: &AckBatch, expected: &str| {
        let value = format!("offsets {} to {} with {} types", batch.first, batch.last, batch.types.len());
        Err(ApiError::invalid(Reason::InvalidArgument, "acknowledgement_batches", &value, expected))
    };
    for batch in sorted {
        let Some(distance) = batch.last.checked_since(batch.first) else {
            return invalid(batch, "the lower offset first");
        };
        if batch.types.len() != 1 && (batch.types.len() as u64).checked_sub(1) != Some(distance) {
            return invalid(batch, "one type, or one for each offset");
        }
    }
    let overlapping = sorted.windows(2).find(|pair| pair[1].first <= pair[0].last);
    overlapping.map_or(Ok(()), |pair| invalid(&pair[1], "no offset in two batches"))
}
