//! Snapshots of a subscription's settled messages, which a client can store and seek back to.

use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_model::limits::SNAPSHOT_BYTES_MAX;
use quorate_model::partition::subscription::deliver::DispatchLimits;
use quorate_model::partition::subscription::{Snapshot, SubscriptionSnapshot};
use quorate_model::{Executed, PartitionCommand, Reason, SubscriptionId, SubscriptionInfo, SubscriptionName};
use quorate_proto::v1;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Returns which messages a subscription has settled.
    snapshot_subscription(SnapshotSubscriptionRequest) -> SnapshotSubscriptionResponse = handle_snapshot_subscription;
}

impl Session {
    async fn handle_snapshot_subscription(
        &self,
        request: v1::SnapshotSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<v1::SnapshotSubscriptionResponse, ApiError> {
        let name = SubscriptionName::parse(&request.name)?;
        let subscription = self.cluster.subscription(name.as_str()).await?;
        let partitions = stream::iter(self.partitions_of(&subscription).await?).map(|partition| {
            let subscription = &subscription;
            async move {
                // A subscription that takes the unhandled jobs has no position until it has begun.
                let map = self.cluster.map.current();
                if map.takes_unhandled(subscription) && !map.is_importing(subscription.topic) {
                    self.begin_in(&partition, subscription, deadline).await?;
                }
                let snapshot = self.snapshot_in(&partition, subscription, deadline).await?;
                Ok::<_, ApiError>((partition.id.index, snapshot))
            }
        });
        let partitions = partitions.buffered(PEER_CALLS_AT_ONCE).try_collect().await?;
        let mut whole = SubscriptionSnapshot { topic: subscription.topic, partitions };
        let mut snapshot = whole.encode();
        if snapshot.len() > SNAPSHOT_BYTES_MAX {
            whole.forget_skips();
            snapshot = whole.encode();
        }
        if snapshot.len() > SNAPSHOT_BYTES_MAX {
            let text = format!("a snapshot of {name} has {} bytes, the limit is {SNAPSHOT_BYTES_MAX}", snapshot.len());
            return Err(ApiError::new(Reason::SnapshotTooLarge, text)
                .with("value", &snapshot.len())
                .with("limit", &SNAPSHOT_BYTES_MAX));
        }
        Ok(v1::SnapshotSubscriptionResponse { snapshot })
    }

    pub(super) async fn snapshot_in(
        &self,
        partition: &Partition,
        subscription: &SubscriptionInfo,
        deadline: Deadline,
    ) -> Result<Snapshot, ApiError> {
        let start = subscription.start_of(partition.id.index);
        let ask = |leader: Leader| async {
            match leader {
                Leader::Local(group) => {
                    self.broker.dispatch.snapshot(&group, &partition.label(), subscription.id, start).await
                }
                Leader::Remote(leader, mut client) => {
                    let request = super::status::question(partition, subscription, true);
                    let answered = client.get_subscription_status(request).await;
                    let response = answered.map_err(|status| ApiError::from_peer(leader.node, &status))?.into_inner();
                    self.cluster.router.leaders().heard(partition.group, leader);
                    let unreadable = |error| ApiError::internal(format!("a node answered without a snapshot: {error}"));
                    Snapshot::decode(&response.snapshot).map_err(unreadable)
                }
            }
        };
        self.cluster.ask_leader(partition, Routing::Forward, deadline, Executed::No, ask).await
    }
}

/// Builds the command for each partition that restores a snapshot. Partitions added since the snapshot are unchanged.
/// The snapshot must fit the subscription's share of the limit on settled ranges.
pub(super) fn restores(
    all: Vec<Partition>,
    subscriptions: usize,
    subscription: SubscriptionId,
    request: u64,
    snapshot: &Bytes,
) -> Result<Vec<(Partition, PartitionCommand)>, ApiError> {
    let invalid = |value: &dyn std::fmt::Display| {
        let expected = "what SnapshotSubscription answered for a subscription of this topic, unchanged";
        ApiError::invalid(Reason::InvalidSnapshot, "snapshot", &value.to_string(), expected)
    };
    let mut known = SubscriptionSnapshot::decode(snapshot).map_err(|error| invalid(&error))?;
    if let Some(other) = all.iter().find(|partition| partition.id.topic != known.topic) {
        return Err(invalid(&format!("a snapshot of another topic than {}", other.topic)));
    }
    let limit = DispatchLimits::among(subscriptions).intervals;
    if let Some((index, scattered)) = known.partitions.iter().find(|(_, snapshot)| snapshot.intervals() > limit) {
        let value = scattered.intervals();
        let text = format!("settled messages of partition {index} form {value} separate ranges, the limit is {limit}");
        return Err(ApiError::new(Reason::SnapshotTooLarge, text)
            .with("partition", index)
            .with("value", &value)
            .with("limit", &limit));
    }
    known.keep_unreleased();

    let restore = |partition: Partition| {
        let snapshot = known.partitions.remove(&partition.id.index)?;
        Some((partition, PartitionCommand::Restore { subscription, request, snapshot }))
    };
    Ok(all.into_iter().filter_map(restore).collect())
}

#[cfg(test)]
mod tests {
    use quorate_model::partition::subscription::{Lane, LanePosition, Settled, Settlement};
    use quorate_model::{GroupId, Machine, MachineKind, Offset, PartitionId, TopicId, TopicName};

    use super::*;

    /// A snapshot of one partition with `intervals` separate settled ranges.
    fn scattered(partition: PartitionId, intervals: u64) -> Bytes {
        let subscription = SubscriptionId::new(7);
        let mut machine = Machine::new(MachineKind::Partition(partition));
        machine.apply(
            0,
            &PartitionCommand::BeginSubscription { subscription, start: Offset::ZERO, counts_removed: false }.encode(),
        );
        let mut settled = Settled::default();
        let place = |offset| LanePosition::at(Offset::new(offset));
        (0..intervals).for_each(|n| settled.insert(place(2 * n + 1)..place(2 * n + 2)));
        let settled = [(Lane::LOG, settled)].into_iter().collect();
        let retries = Vec::new();
        let dead = Vec::new();
        let settlement =
            Settlement { subscription, generation: 1, settled, retries, dead, acknowledged: 0, expired: 0 };
        machine.apply(1, &PartitionCommand::Settle(settlement).encode());
        let state = machine.as_partition().and_then(|machine| machine.subscriptions().get(subscription));
        let partitions = [(partition.index, state.expect("it has begun").snapshot())].into_iter().collect();
        SubscriptionSnapshot { topic: partition.topic, partitions }.encode()
    }

    #[test]
    fn restoring_a_snapshot_with_too_many_acknowledged_ranges_is_refused() {
        let id = PartitionId::new(TopicId::new(1), 0);
        let topic = TopicName::parse("tea").expect("a name");
        let partition =
            Partition { count: 1, id, group: GroupId::new(1), replicas: Vec::new(), topic, max_message_bytes: 1 };
        let back = |intervals| {
            let snapshot = scattered(id, intervals);
            restores(vec![partition.clone()], 1_000, SubscriptionId::new(7), 1, &snapshot).map(|moves| moves.len())
        };
        assert_eq!(back(60).expect("it is the limit"), 1);
        let refused = back(61).expect_err("it is beyond the limit");
        assert_eq!(refused.reason(), Reason::SnapshotTooLarge);
        assert!(refused.message().ends_with("form 61 separate ranges, the limit is 60"), "{}", refused.message());
    }
}
