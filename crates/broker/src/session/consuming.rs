//! Pulls and settles deliveries without a stream.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_model::access::{Permission, Resource};
use quorate_model::partition::subscription::deliver::Return;
use quorate_model::{AckId, ClusterMap, Reason, SubscriptionInfo, TopicName};
use tokio::time::{Instant, timeout_at};

use super::{Admission, Session};
use crate::delivery::consumers::attach::Attachments;
use crate::delivery::consumers::settle;
use crate::delivery::dispatch::{
    AckAction, AckOutcome, AckResult, ConsumerKind, Credit, CreditWindow, Delivery, Event, PrefetchProgress,
    content_bytes,
};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{
    ACK_IDS_MAX, DELIVERIES_BYTES, DELIVERY_OVERHEAD_BYTES, DETACH_TIMEOUT, PULL_LINGER, QUOTA_OVERHEAD_BYTES,
};
use crate::platform::partition::Partition;

/// A pull stops waiting at most this long before the request's deadline. It needs that time to detach and respond.
const PULL_MARGIN_MAX: Duration = Duration::from_millis(250);

/// How to pull.
#[derive(Clone, Copy, Debug)]
pub struct PullOptions<'a> {
    /// The partitions to pull from. Empty: all.
    pub partitions: &'a [u32],
    /// The most deliveries to return.
    pub max_messages: u32,
    /// How long to wait for the first delivery. The wait ends shortly before the deadline.
    pub wait: Duration,
    /// How long to wait for more deliveries after the first.
    pub linger: Duration,
    /// Whether an ordered subscription delivers a key's next message only once the previous one is settled. Otherwise
    /// it may deliver several, as in Pub/Sub. The front end must then acknowledge them with
    /// [`AckAction::AckInOrder`], so that a nack of one redelivers the later ones too.
    pub one_per_key: bool,
    /// The consumer's name in the subscription's status.
    pub consumer_name: &'a str,
}

impl PullOptions<'_> {
    /// Pulls from all partitions, and may get several messages of a key.
    #[must_use]
    pub fn new(max_messages: u32, wait: Duration) -> Self {
        Self { partitions: &[], max_messages, wait, linger: PULL_LINGER, one_per_key: false, consumer_name: "" }
    }
}

/// The result of [`Session::pull`].
pub struct Pulled {
    /// The topic of the subscription.
    pub topic: String,
    /// The deliveries. They fit into one response of [`DELIVERIES_BYTES`], unless a single message is larger.
    pub deliveries: Vec<Delivery>,
}

impl Session {
    /// Looks up a subscription whose deliveries the caller may settle.
    ///
    /// # Errors
    /// If the caller may not consume it, or it doesn't exist.
    pub async fn consumable(&self, name: &str) -> Result<Arc<SubscriptionInfo>, ApiError> {
        self.may_settle(name).await?;
        self.cluster.subscription(name).await
    }

    /// Acknowledges, nacks or extends deliveries. Returns the final result for each, in any order.
    pub fn settle<'a>(
        &'a self,
        subscription: &'a SubscriptionInfo,
        request: &'a AckAction,
        deliveries: Vec<AckId>,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<Vec<AckResult>, ApiError>> {
        Box::pin(async move {
            self.may_settle(subscription.name.as_str()).await?;
            self.cluster.check_open(subscription.topic).await?;
            let (own, foreign): (Vec<_>, Vec<_>) = deliveries.into_iter().partition(|id| subscription.owns(id));
            let mut results =
                settle::settle_at_leaders(&self.broker.dispatch, subscription, request, own, deadline).await;
            let invalid = |delivery| AckResult { delivery, action: request.action(), outcome: AckOutcome::Invalid };
            results.extend(foreign.into_iter().map(invalid));
            Ok(results)
        })
    }

    /// Returns the deliveries that are ready, or waits for the first.
    pub fn pull<'a>(
        &'a self,
        subscription: &'a str,
        options: PullOptions<'a>,
    ) -> BoxFuture<'a, Result<Pulled, ApiError>> {
        Box::pin(async move {
            let admission = Admission { spends: Some(Resource::Out), ..Admission::default() };
            let meters =
                self.enter(admission, &|needs| needs.on(Permission::SubscriptionsConsume, subscription)).await?;
            let most = u64::from(options.max_messages);
            if most == 0 || most > ACK_IDS_MAX as u64 {
                let expected = format!("1 to {ACK_IDS_MAX}");
                return Err(ApiError::invalid(Reason::InvalidArgument, "max_messages", &most, &expected));
            }

            let (subscription, topic, partitions) = self.consumed_partitions(subscription, options.partitions).await?;
            let mut deliveries = self.collect(&subscription, partitions, options).await?;
            // The deliveries may not all fit into one response: credit doesn't count keys and attributes, and the last
            // message may exceed the credit. The excess is returned without counting as an attempt.
            let excess =
                deliveries.split_off(fitting(&deliveries, DELIVERIES_BYTES, |it| response_bytes(it, topic.as_str())));
            if !excess.is_empty() {
                let release = AckAction::Nack(Return::Untouched);
                let excess = excess.iter().map(|it| it.ack_id).collect();
                settle::settle_at_leaders(
                    &self.broker.dispatch,
                    &subscription,
                    &release,
                    excess,
                    Deadline::after(DETACH_TIMEOUT),
                )
                .await;
            }

            meters.charge(Resource::Out, self.count_delivered(&topic, &deliveries));
            if meters.delay(Resource::Out).is_some() {
                self.broker.diagnostics.samples.set_throttled(subscription.id);
            }
            Ok(Pulled { topic: topic.to_string(), deliveries })
        })
    }

    async fn may_settle(&self, subscription: &str) -> Result<(), ApiError> {
        let admission = Admission { exempt: true, ..Admission::default() };
        self.enter(admission, &|needs| needs.on(Permission::SubscriptionsConsume, subscription)).await.map(drop)
    }

    /// Attaches to partitions until `max_messages` deliveries have come, or no more are ready.
    async fn collect(
        &self,
        subscription: &Arc<SubscriptionInfo>,
        partitions: Vec<Partition>,
        PullOptions { max_messages, wait, one_per_key, linger, consumer_name, .. }: PullOptions<'_>,
    ) -> Result<Vec<Delivery>, ApiError> {
        let most = u64::from(max_messages);
        // All deliveries must fit into one response.
        let window = CreditWindow::new(Credit { messages: most, bytes: DELIVERIES_BYTES as u64 });
        // No delivery is reported as taken, so those of a cancelled pull don't count as attempts.
        let (mut session, mut events) = self.broker.dispatch.session(window, Some(PrefetchProgress::default()));
        session.identity = self.consumer_identity(ConsumerKind::Pull, consumer_name)?;
        session.keeps_leases = true;
        session.one_per_key = one_per_key && subscription.ordered;
        let leaderless = partitions.iter().find(|partition| !self.cluster.has_working_leader(partition)).cloned();
        let mut attached = Attachments::of(&self.broker.dispatch, subscription, partitions, &session, self.routing);
        drop(session);

        let mut deliveries = Vec::new();
        let remaining = self.deadline.remaining();
        let longest = remaining.saturating_sub((remaining / 4).min(PULL_MARGIN_MAX));
        let mut until = Instant::now() + wait.max(PULL_LINGER).min(longest);
        while (deliveries.len() as u64) < most {
            tokio::select! {
                event = timeout_at(until, events.recv()) => match event {
                    Ok(Some(Event::Delivered(more))) => {
                        deliveries.extend(more);
                        // Lingers briefly for other messages that are ready. The rest are left for the next pull.
                        until = until.min(Instant::now() + linger);
                    }
                    Ok(Some(_)) => {}
                    Ok(None) | Err(_) => break,
                },
                // A lost partition fails the pull only if it was the last one, because the others may still have
                // messages.
                lost = attached.lost() => if attached.is_empty() && deliveries.is_empty() {
                    return Err(lost.error);
                },
                // The wait may be longer than `limits.drain_ms`, after which the call would be cut off.
                () = self.draining(), if deliveries.is_empty() => return Err(ApiError::draining()),
            }
        }

        // An empty response would hide that a partition has no leader.
        if let Some(partition) = leaderless.filter(|it| deliveries.is_empty() && !self.cluster.has_working_leader(it)) {
            let error = ApiError::no_leader(&partition.label());
            return Err(self.cluster.explain_no_leader(error, &partition.label(), &partition.replicas));
        }
        deliveries.extend(attached.detach(events).await);
        Ok(deliveries)
    }

    /// Looks up a subscription that clients can consume, its topic, and the partitions asked for; none means all.
    pub(super) async fn consumed_partitions(
        &self,
        name: &str,
        indices: &[u32],
    ) -> Result<(Arc<SubscriptionInfo>, TopicName, Vec<Partition>), ApiError> {
        let subscription = self.cluster.subscription(name).await?;
        self.check_consumable(&subscription).await?;
        let map = self.cluster.map.current();
        let topic = map.topic_by_id(subscription.topic).ok_or_else(|| ApiError::subscription_not_found(&name))?;
        Ok((subscription, topic.name.clone(), self.cluster.partitions(topic, indices).await?))
    }

    /// Fails unless clients can take a subscription's messages now.
    pub(crate) async fn check_consumable(&self, subscription: &SubscriptionInfo) -> Result<(), ApiError> {
        self.cluster.check_open(subscription.topic).await?;
        let map = self.cluster.map.current();
        let name = &subscription.name;
        if map.routes.contains_key(&subscription.id) {
            let text = format!("subscription {name} is a route: the broker takes its messages");
            return Err(ApiError::new(Reason::InvalidArgument, text).with("subscription", &name));
        }
        check_not_stopped(&map, subscription)
    }

    /// Counts deliveries in the metrics, and returns the bytes that they count against quotas.
    pub(crate) fn count_delivered<'a>(
        &self,
        topic: &TopicName,
        deliveries: impl IntoIterator<Item = &'a Delivery>,
    ) -> usize {
        let sizes = deliveries.into_iter().map(|delivery| content_bytes(&delivery.record));
        let (count, bytes) = sizes.fold((0, 0), |(count, bytes), size| (count + 1, bytes + size));
        self.cluster.metrics.count_out(topic.as_str(), count as u64, bytes as u64);
        bytes + count * QUOTA_OVERHEAD_BYTES
    }
}

/// The number of deliveries, from the first on, that fit into `bytes_max` together. The first always counts as fitting.
pub(crate) fn fitting(deliveries: &[Delivery], bytes_max: usize, bytes_of: impl Fn(&Delivery) -> usize) -> usize {
    let totals = deliveries.iter().scan(0, |total, delivery| {
        *total += bytes_of(delivery);
        Some(*total)
    });
    totals.take_while(|total| *total <= bytes_max).count().max(1).min(deliveries.len())
}

/// The most bytes that a delivery takes in a response.
fn response_bytes(Delivery { record, last_error, .. }: &Delivery, topic: &str) -> usize {
    /// The most bytes that the protobuf tags and lengths of one attribute take.
    const ATTRIBUTE_OVERHEAD_BYTES: usize = 9;
    let overhead = DELIVERY_OVERHEAD_BYTES + ATTRIBUTE_OVERHEAD_BYTES * record.attributes.len();
    overhead + topic.len() + last_error.len() + content_bytes(record) + record.publisher.as_deref().map_or(0, str::len)
}

/// Fails if the subscription pushes, or its owner may no longer read its topic.
pub(crate) fn check_not_stopped(map: &ClusterMap, subscription: &SubscriptionInfo) -> Result<(), ApiError> {
    super::consumer::identity::check_not_pushed(map, subscription)?;
    let Some(revoked) = map.delivery_revoked(subscription) else { return Ok(()) };
    let name = &subscription.name;
    let text = format!(
        "subscription {name} is stopped: {revoked}. Grant that again, or run `quorate subscription adopt {name}` as a \
         caller who has the permission"
    );
    let error = ApiError::new(Reason::PermissionDenied, text).with("subscription", name);
    Err(error.with("caller", &revoked.owner).with("permission", &revoked.permission))
}
