//! Collects a subscription's status from its partitions.

use futures::stream::{self, StreamExt};
use quorate_model::access::Permission;
use quorate_model::{Executed, SubscriptionInfo};
use quorate_proto::{internal as wire, v1};

use crate::delivery;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALL_TIMEOUT, PEER_CALLS_AT_ONCE};
use crate::platform::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::session::Session;

impl Session {
    /// The status in every partition, as reported by its leader.
    pub(crate) async fn subscription_status(
        &self,
        subscription: &SubscriptionInfo,
        deadline: Deadline,
    ) -> Result<Vec<v1::SubscriptionPartitionStatus>, ApiError> {
        let status = stream::iter(self.partitions_of(subscription).await?)
            .map(|partition| async move { self.status_in(&partition, subscription, deadline).await })
            .buffered(PEER_CALLS_AT_ONCE);
        let mut status: Vec<_> = status.collect().await;
        // An error text may quote the content of a message, so only a caller who may consume the messages sees it.
        if !self.may(Permission::SubscriptionsConsume, subscription.name.as_str()) {
            status.iter_mut().for_each(|status| status.last_error.clear());
        }
        Ok(status)
    }

    /// All partitions of a subscription's topic.
    pub(crate) async fn partitions_of(&self, subscription: &SubscriptionInfo) -> Result<Vec<Partition>, ApiError> {
        let topic = self.cluster.find(|map| map.topic_by_id(subscription.topic).cloned()).await?;
        Partition::all(&*topic.ok_or_else(|| ApiError::topic_not_found(&subscription.topic))?)
    }

    /// The status in one partition. Doesn't wait for an election, because the status is only informational.
    pub(super) async fn status_in(
        &self,
        partition: &Partition,
        subscription: &SubscriptionInfo,
        deadline: Deadline,
    ) -> v1::SubscriptionPartitionStatus {
        let deadline = deadline.within(PEER_CALL_TIMEOUT);
        let start = subscription.start_of(partition.id.index);
        let ask = |leader: Leader| async {
            match leader {
                Leader::Local(group) => {
                    let status = self.broker.dispatch.status(&group, partition.id, subscription.id, start).await;
                    Ok(delivery::convert::status(status))
                }
                Leader::Remote(leader, mut client) => {
                    let answered = client.get_subscription_status(question(partition, subscription, false)).await;
                    let response = answered.map_err(|status| ApiError::from_peer(leader.node, &status))?.into_inner();
                    // Only a leader answers, so the response confirms which node leads.
                    self.cluster.router.leaders().heard(partition.group, leader);
                    response.status.ok_or_else(|| ApiError::internal("a node answered without a status"))
                }
            }
        };
        let asked = self.cluster.ask_leader(partition, Routing::Forward, deadline, Executed::No, ask).await;
        asked.unwrap_or_else(|_| v1::SubscriptionPartitionStatus {
            partition: partition.id.index,
            unavailable: true,
            ..Default::default()
        })
    }
}

/// Builds the request to a partition's leader for a subscription's status or snapshot.
pub(super) fn question(
    partition: &Partition,
    subscription: &SubscriptionInfo,
    snapshot: bool,
) -> wire::GetSubscriptionStatusRequest {
    wire::GetSubscriptionStatusRequest {
        group_id: partition.group.get(),
        topic_id: partition.id.topic.get(),
        partition: partition.id.index,
        subscription_id: subscription.id.get(),
        start_offset: subscription.start_of(partition.id.index).get(),
        snapshot,
    }
}
