//! Describes, moves and deletes the subscriptions of a share group, for Kafka's tools.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_model::access::Permission;
use quorate_model::coordinator::GroupRejected;
use quorate_model::meta::share_groups::ShareChange;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Reason, SubscriptionInfo, TopicId, TopicState};
use quorate_proto::v1;

use super::ShareError;
use super::linking::linkable_subscription;
use crate::features::kafka::engine::coordinator::LedCoordinator;
use crate::features::kafka::engine::coordinator::groups::GroupError;
use crate::platform::error::ApiError;
use crate::session::Session;

/// The position of a share group in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharePosition {
    /// The first offset that isn't settled.
    pub start: u64,
    /// The number of records that aren't settled.
    pub lag: u64,
}

/// For each partition of a topic, its position; `None` if it has no leader.
type Positions = Vec<Option<SharePosition>>;

/// Partitions of a topic, each with an offset.
type Offsets = Vec<(u32, u64)>;

impl Session {
    /// The positions of a group in those of its topics that `is_wanted` accepts.
    ///
    /// # Errors
    /// If this node isn't the coordinator, or the caller may not see the group or one of these subscriptions.
    pub fn share_positions<'a>(
        &'a self,
        group: &'a str,
        is_wanted: &'a (dyn Fn(TopicId) -> bool + Sync),
    ) -> BoxFuture<'a, Result<BTreeMap<TopicId, Positions>, ShareError>> {
        Box::pin(async move {
            self.share_coordinator(Permission::SubscriptionsGet, group).await?;
            let mut positions = BTreeMap::new();
            for subscription in self.share_subscriptions(group).into_iter().filter(|it| is_wanted(it.topic)) {
                self.require_on(Permission::SubscriptionsGet, subscription.name.as_str()).await?;
                let position = |status: v1::SubscriptionPartitionStatus| {
                    let start = match is_planted(Bug::ShareStartIsPosition) {
                        true => status.position_offset(),
                        false => status.lowest_owed_offset(),
                    };
                    (!status.unavailable).then_some(SharePosition { start, lag: status.backlog_messages })
                };
                let status = self.subscription_status(&subscription, self.deadline).await?;
                positions.insert(subscription.topic, status.into_iter().map(position).collect());
            }
            Ok(positions)
        })
    }

    /// Moves a group that isn't in use to these offsets, and returns the outcome for each topic. Creates the group and
    /// its subscriptions if they are missing.
    ///
    /// # Errors
    /// If this node isn't the coordinator, the group is in use, or the caller may not move it.
    pub fn move_share_group<'a>(
        &'a self,
        group: &'a str,
        topics: Vec<(Arc<TopicState>, Offsets)>,
    ) -> BoxFuture<'a, Result<Vec<Result<(), ApiError>>, ShareError>> {
        Box::pin(async move {
            let led = self.share_coordinator(Permission::SubscriptionsSeek, group).await?;
            led.admit_share_group(group).await?;
            self.check_unused(&led, group).await?;
            // The move also links existing subscriptions whose names fit the group, so those must have no consumers
            // either.
            for (topic, _) in &topics {
                let map = self.cluster.known_map(self.deadline).await?;
                if map.share_subscription(group, topic.id).is_none()
                    && let Some(subscription) = linkable_subscription(&map, group, topic)
                {
                    self.check_no_native_consumers(subscription).await?;
                }
            }

            let mut outcomes = Vec::new();
            for (topic, offsets) in topics {
                outcomes.push(self.move_in_topic(group, &topic, offsets).await);
            }
            Ok(outcomes)
        })
    }

    async fn move_in_topic(&self, group: &str, topic: &TopicState, offsets: Offsets) -> Result<(), ApiError> {
        // A seek that names no partition would mean all.
        if offsets.is_empty() {
            return Ok(());
        }
        let name = self.link_topic(group, topic).await?.name.to_string();
        let position = |(partition, offset)| {
            let start = Some(v1::Position { position: Some(v1::position::Position::Offset(offset)) });
            v1::PartitionPosition { partition, start }
        };
        let partitions = offsets.into_iter().map(position).collect();
        self.fork()
            .seek_subscription(v1::SeekSubscriptionRequest { name, partitions, ..Default::default() })
            .await
            .map(drop)
    }

    /// Deletes the subscriptions of these topics from a group that isn't in use, and returns the outcome for each.
    ///
    /// # Errors
    /// If this node isn't the coordinator, the group is missing or in use, or the caller may not delete it.
    pub fn delete_share_subscriptions<'a>(
        &'a self,
        group: &'a str,
        topics: Vec<TopicId>,
    ) -> BoxFuture<'a, Result<Vec<Result<(), ApiError>>, ShareError>> {
        Box::pin(async move {
            let led = self.share_coordinator(Permission::SubscriptionsDelete, group).await?;
            self.check_unused(&led, group).await?;
            if !self.cluster.known_map(self.deadline).await?.has_share_group(group) {
                return Err(ShareError::NotFound);
            }
            let map = self.change_share_group(group, ShareChange::Keep(true)).await?;
            let mut outcomes = Vec::new();
            for topic in topics {
                outcomes.push(match map.share_subscription(group, topic) {
                    Some(subscription) => self.delete_share_subscription(subscription).await,
                    None => Err(ApiError::new(Reason::TopicNotFound, "the share group has no offsets in this topic")),
                });
            }
            Ok(outcomes)
        })
    }

    /// Deletes a group that isn't in use, and its subscriptions. As in Kafka, its settings stay.
    pub(in crate::features::kafka::api) async fn delete_share_group(
        &self,
        led: &LedCoordinator,
        group: &str,
    ) -> Result<(), GroupError> {
        self.check_unused(led, group).await.map_err(|error| match error {
            ShareError::Api(error) => GroupError::Api(error),
            _ => GroupRejected::NotEmpty.into(),
        })?;
        self.cluster.known_map(self.deadline).await?;
        let subscriptions = self.share_subscriptions(group);
        for subscription in &subscriptions {
            self.require_on(Permission::SubscriptionsDelete, subscription.name.as_str()).await?;
        }
        for subscription in &subscriptions {
            self.delete_share_subscription(subscription).await?;
        }
        self.change_share_group(group, ShareChange::Keep(false)).await?;
        Ok(())
    }

    async fn delete_share_subscription(&self, subscription: &SubscriptionInfo) -> Result<(), ApiError> {
        let request = v1::DeleteSubscriptionRequest { name: subscription.name.to_string(), ..Default::default() };
        match self.fork().delete_subscription(request).await {
            Err(error) if error.reason() != Reason::SubscriptionNotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn share_subscriptions(&self, group: &str) -> Vec<Arc<SubscriptionInfo>> {
        self.cluster.map.current().share_subscriptions(group)
    }

    /// Fails if a group has members, or if another consumer uses one of its subscriptions.
    async fn check_unused(&self, led: &LedCoordinator, group: &str) -> Result<(), ShareError> {
        self.check_no_members(led, group).await?;
        for subscription in self.share_subscriptions(group) {
            self.check_no_native_consumers(&subscription).await?;
        }
        Ok(())
    }

    /// Fails if a subscription has consumers that are no members of a share group. Also fails if the leader of a
    /// partition doesn't answer, because only that leader knows its consumers.
    async fn check_no_native_consumers(&self, subscription: &SubscriptionInfo) -> Result<(), ShareError> {
        let partitions = self.subscription_status(subscription, self.deadline).await?;
        let shown = match self.may(Permission::SubscriptionsGet, subscription.name.as_str()) {
            true => format!("subscription {}", subscription.name),
            false => "a subscription of the group".to_owned(),
        };
        if partitions.iter().any(|status| status.has_native_consumers) {
            return Err(ShareError::InUse(shown));
        }

        let Some(unknown) = partitions.iter().find(|status| status.unavailable) else { return Ok(()) };
        let label = format!("partition {} of {shown}", unknown.partition);
        Err(ApiError::no_leader(&label).into())
    }

    /// Fails if a group has members. Members aren't replicated, so a new coordinator first waits for the heartbeats of
    /// the members that its predecessor may have had.
    async fn check_no_members(&self, led: &LedCoordinator, group: &str) -> Result<(), ShareError> {
        let members = &led.share_groups;
        let is_older = self.share_subscriptions(group).iter().any(|it| it.created_ms < members.started_ms);
        if is_older && !members.has_members(group) {
            tokio::select! {
                () = tokio::time::sleep_until(members.complete_at()) => {}
                () = led.ended.cancelled() => return Err(led.gone().into()),
            }
        }
        if members.has_members(group) { Err(ShareError::NotEmpty) } else { Ok(()) }
    }
}
