//! Asks a dispatcher for the facts about messages that aren't replicated, such as whether they are in flight
//! (docs/design/delivery.md).

use quorate_consensus::RaftGroup;
use quorate_model::SubscriptionInfo;
use quorate_model::partition::subscription::Position;
use quorate_model::partition::subscription::deliver::Inspection;
use tokio::sync::oneshot;

use super::{Dispatch, DispatchCommand};
use crate::platform::partition::Partition;

impl Dispatch {
    /// Returns what the subscription's dispatcher knows about each position. If none runs, one is started only if the
    /// previous leader has transferred leases to it. Returns `None` if this node is giving up the leadership.
    pub(crate) async fn inspect(
        &self,
        group: &RaftGroup,
        partition: &Partition,
        subscription: &SubscriptionInfo,
        positions: Vec<Position>,
    ) -> Option<Vec<Inspection>> {
        let has_leases = self.leases.has(group.id(), group.leadership().term, subscription.id);
        let running = self.existing(group.id(), subscription.id).filter(|handle| !handle.commands.is_closed());
        let Some(handle) = running.or_else(|| has_leases.then(|| self.of(group, partition, subscription))) else {
            // A transfer or a shutdown has taken the leases from the dispatcher.
            let is_leaving = self.transfer_of(group.id()).is_some() || self.cluster.accepting().is_err();
            return (!is_leaving).then(|| vec![Inspection::default(); positions.len()]);
        };
        let (answer, answered) = oneshot::channel();
        handle.send(DispatchCommand::Inspect(positions, answer)).await;
        answered.await.ok()
    }
}
