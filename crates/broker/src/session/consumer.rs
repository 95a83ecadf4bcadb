//! [`Consumer`]: a subscriber's stream of deliveries, independent of any protocol.

pub(crate) mod identity;
mod leaderless;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_consensus::Overload;
use quorate_model::access::Permission;
use quorate_model::partition::subscription::deliver::Return;
use quorate_model::{AckId, ClusterMap, PartitionId, SubscriptionInfo, TopicName};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use self::leaderless::LeaderWatch;
use super::allowance::Allowance;
use super::consuming::check_not_stopped;
use super::{Admission, Session};
use crate::delivery::consumers::attach::{Attachments, Lost};
use crate::delivery::consumers::settle;
use crate::delivery::dispatch::{
    AckAction, AckOutcome, AckResult, ConsumerKind, ConsumerSession, Credit, Delivery, Event, PrefetchProgress,
};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{CONSUMER_EVENTS_AT_ONCE, DETACH_TIMEOUT, REQUEST_TIME_MAX, TRACKING_BYTES_FREE};
use crate::platform::memory::Reservation;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;

/// How a consumer subscribes.
#[derive(Clone, Debug, Default)]
pub struct SubscribeOptions {
    /// The partitions to consume. Empty: all, including those that the topic gets later.
    pub partitions: Vec<u32>,
    /// The initial credit.
    pub credit: Credit,
    /// Whether the client prefetches. Then only deliveries reported by [`Consumer::note_taken`] count as attempts.
    pub prefetches: bool,
    /// Whether the consumer gets [`ConsumerEvent::InFlight`]. Its calls of [`Consumer::note_taken`] are then only an
    /// estimate, which applies to the deliveries that are in flight at [`Consumer::detach`].
    pub follows_leases: bool,
    /// Whether a partition that stays without a leader is reported as [`ConsumerEvent::Lost`]. Otherwise a consumer
    /// with forwarding waits for it, and fails only when all its partitions lack a leader.
    pub partition_errors: bool,
    /// Whether the consumer's messages stay in flight when leadership is transferred, or this node shuts down. A
    /// partition that ends in this way is reported as [`ConsumerEvent::Lost`] with `leases_kept`.
    pub keeps_leases: bool,
    /// Whether the consumer gets [`ConsumerEvent::Recalled`] and [`ConsumerEvent::RecalledAll`]. Ignored without
    /// `prefetches`.
    pub answers_recalls: bool,
    /// The consumer's name in the subscription's status.
    pub consumer_name: String,
}

/// An event on a consumer's stream.
pub enum ConsumerEvent {
    /// Messages of one partition, in order.
    Delivered(Vec<Delivery>),
    /// The result of an action passed to [`Consumer::settle`]. A cancel that ends a lease is reported as the result of
    /// an extension.
    AckResult(AckResult),
    /// Leases have ended, for any reason and through any node. Gives the partition's index, and the consumer's messages
    /// and bytes that are still in flight there.
    InFlight(u32, Credit),
    /// The client is to return those of these deliveries that it hasn't started.
    Recalled(Vec<AckId>),
    /// The client is to return all deliveries of this partition that it hasn't started. Their leases may have gone to
    /// another leader, which doesn't know their consumer, and so can't recall them.
    RecalledAll(PartitionId),
    /// A partition has stopped delivering.
    Lost(Lost),
}

/// A subscriber that is attached to its partitions. When it is dropped, its messages in flight are redelivered.
pub struct Consumer {
    session: Session,
    subscription: Arc<SubscriptionInfo>,
    topic: TopicName,
    partitions: BTreeMap<PartitionId, Partition>,
    maps: watch::Receiver<Arc<ClusterMap>>,
    /// Whether partitions that the topic gets later are consumed too.
    wants_all: bool,
    member: ConsumerSession,
    events: mpsc::UnboundedReceiver<Event>,
    allowance: Allowance,
    attached: Attachments,
    leaders: LeaderWatch,
    /// The memory in which the front end tracks deliveries.
    tracking: Reservation,
    /// Actions that were forwarded to other nodes.
    forwarded: JoinSet<Vec<AckResult>>,
    /// Set once the node shuts down: the deadline for detaching from the partitions.
    detached_by: Option<Instant>,
}

impl Session {
    /// Attaches a consumer to a subscription.
    pub fn subscribe<'a>(
        &'a self,
        name: &'a str,
        options: SubscribeOptions,
    ) -> BoxFuture<'a, Result<Consumer, ApiError>> {
        Box::pin(async move {
            let admission = Admission { lasts: true, ..Admission::default() };
            self.enter(admission, &|needs| needs.on(Permission::SubscriptionsConsume, name)).await?;
            // Starts watching the map before listing the partitions, so that no new partition is missed.
            let maps = self.cluster.map.watch();
            let (subscription, topic, partitions) = self.consumed_partitions(name, &options.partitions).await?;
            let mut allowance = Allowance::new(self, &subscription.name);
            allowance.put(options.credit);

            let dispatch = &self.broker.dispatch;
            let (mut member, events) =
                dispatch.session(allowance.window().clone(), options.prefetches.then(PrefetchProgress::default));
            member.follows_leases = options.follows_leases;
            member.answers_recalls = options.answers_recalls && options.prefetches;
            member.keeps_leases = options.keeps_leases;
            member.identity = self.consumer_identity(ConsumerKind::Stream, &options.consumer_name)?;

            Ok(Consumer {
                session: self.clone(),
                partitions: partitions.iter().map(|partition| (partition.id, partition.clone())).collect(),
                attached: Attachments::of(dispatch, &subscription, partitions, &member, self.routing),
                leaders: LeaderWatch::new(options.partition_errors || self.routing == Routing::Direct),
                subscription,
                topic,
                maps,
                wants_all: options.partitions.is_empty(),
                tracking: self.cluster.reads.retained.reserve(),
                member,
                events,
                allowance,
                forwarded: JoinSet::new(),
                detached_by: None,
            })
        })
    }
}

impl Consumer {
    /// The subscription, as it was when the consumer attached.
    #[must_use]
    pub fn subscription(&self) -> &Arc<SubscriptionInfo> {
        &self.subscription
    }

    /// The topic of the subscription.
    #[must_use]
    pub fn topic(&self) -> &str {
        self.topic.as_str()
    }

    /// Whether any partition still delivers.
    #[must_use]
    pub fn is_attached(&self) -> bool {
        !self.attached.is_empty()
    }

    /// Whether results of actions are still expected from other nodes.
    #[must_use]
    pub fn awaits_other_nodes(&self) -> bool {
        !self.forwarded.is_empty()
    }

    /// Sets the memory in which the front end tracks this consumer's deliveries.
    ///
    /// # Errors
    /// If it is large and grows while the node's memory for that is used up.
    pub fn set_tracking_bytes(&mut self, bytes: usize) -> Result<(), ApiError> {
        if self.tracking.resize(bytes) || bytes <= TRACKING_BYTES_FREE {
            return Ok(());
        }
        Err(Overload::new("limits.read_ahead_bytes", self.tracking.limit()).into())
    }

    /// Adds credit.
    pub fn grant(&mut self, credit: Credit) {
        self.allowance.put(credit);
    }

    /// Drops the unused credit, and all that is granted later. Another node still uses the credit that it has borrowed.
    pub fn end_credit(&self) {
        self.member.window.end();
    }

    /// Unused bytes of credit, excluding credit lent to other nodes.
    #[must_use]
    pub fn unused_bytes(&self) -> u64 {
        self.allowance.bytes()
    }

    /// Notes that the application has taken a prefetched delivery, and all earlier ones of its partition.
    pub fn note_taken(&self, delivery: AckId) {
        if let Some(taken) = &self.member.taken {
            taken.note(delivery);
        }
    }

    /// Waits for an event, and returns it together with further events that are ready. Cancel-safe.
    ///
    /// # Errors
    /// If the node shuts down, the subscription is stopped, or no partition has a leader.
    pub async fn next(&mut self) -> Result<Vec<ConsumerEvent>, ApiError> {
        loop {
            tokio::select! {
                Some(event) = self.events.recv() => return Ok(self.with_waiting(event)),
                Some(results) = self.forwarded.join_next() => {
                    return Ok(results.unwrap_or_default().into_iter().map(ConsumerEvent::AckResult).collect());
                }
                lost = self.attached.lost() => return Ok(self.after_last_deliveries(lost)),
                () = self.allowance.ready() => self.allowance.release_credit(),
                Ok(()) = self.maps.changed() => self.follow_map()?,
                () = self.leaders.due() => {
                    self.leaders.check(&self.session.cluster, &self.partitions, &mut self.attached)?;
                }
                () = self.session.draining(), if self.detached_by.is_none() => {
                    if !self.member.keeps_leases {
                        return Err(ApiError::draining());
                    }
                    self.attached.leave_keeping_leases();
                    self.detached_by = Some(Instant::now() + DETACH_TIMEOUT);
                }
                () = sleep_until(self.detached_by.unwrap_or_else(Instant::now)), if self.detached_by.is_some() => {
                    return Err(ApiError::draining());
                }
            }
        }
    }

    /// Passes acks, nacks or extensions to the leaders. Each result comes as [`ConsumerEvent::AckResult`].
    pub async fn settle(&mut self, request: &AckAction, deliveries: Vec<AckId>) {
        let mut by_partition = BTreeMap::<PartitionId, Vec<AckId>>::new();
        for delivery in deliveries {
            if self.subscription.owns(&delivery) {
                by_partition.entry(delivery.partition).or_default().push(delivery);
            } else {
                self.member.send(Event::AckResult(AckResult {
                    delivery,
                    action: request.action(),
                    outcome: AckOutcome::Invalid,
                }));
            }
        }
        let dispatch = &self.session.broker.dispatch;
        for (partition, deliveries) in by_partition {
            if let Some(partition) = self.partitions.get(&partition)
                && settle::settle_locally(dispatch, &self.subscription, partition, request, &deliveries, &self.member)
                    .await
            {
                continue;
            }
            let dispatch = Arc::clone(dispatch);
            let subscription = Arc::clone(&self.subscription);
            let request = request.clone();
            let deadline = Deadline::after(REQUEST_TIME_MAX);
            self.forwarded.spawn(async move {
                settle::settle_at_leaders(&dispatch, &subscription, &request, deliveries, deadline).await
            });
        }
    }

    /// Ends the stream. Deliveries already passed to the front end stay in flight until their ack deadlines; the others
    /// are released at once.
    pub async fn detach(self) {
        let Self { session, subscription, member, events, attached, .. } = self;
        drop(member);
        let unsent = attached.detach(events).await.iter().map(|delivery| delivery.ack_id).collect();
        let release = AckAction::Nack(Return::Untouched);
        settle::settle_at_leaders(
            &session.broker.dispatch,
            &subscription,
            &release,
            unsent,
            Deadline::after(DETACH_TIMEOUT),
        )
        .await;
    }

    /// Returns all waiting events, followed by the event for a lost partition. The client must get the partition's last
    /// deliveries first, because their leases may be kept.
    fn after_last_deliveries(&mut self, lost: Lost) -> Vec<ConsumerEvent> {
        let mut events = Vec::new();
        while let Ok(event) = self.events.try_recv() {
            events.extend(self.with_waiting(event));
        }
        events.push(ConsumerEvent::Lost(lost));
        events
    }

    fn with_waiting(&mut self, first: Event) -> Vec<ConsumerEvent> {
        let mut events = Vec::new();
        let mut count = 0;
        let mut next = Some(first);
        while let Some(event) = next.take() {
            count += 1;
            match event {
                Event::Delivered(deliveries) => {
                    count += deliveries.len();
                    self.allowance.charge(self.session.count_delivered(&self.topic, &deliveries));
                    events.push(ConsumerEvent::Delivered(deliveries));
                }
                Event::AckResult(answered) => events.push(ConsumerEvent::AckResult(answered)),
                Event::InFlight(partition, credit) => events.push(ConsumerEvent::InFlight(partition, credit)),
                Event::Recalled(deliveries) => events.push(ConsumerEvent::Recalled(deliveries)),
                Event::Detached(partition) => events.push(ConsumerEvent::RecalledAll(partition)),
                Event::Waiting | Event::Idle => {}
            }
            if count < CONSUMER_EVENTS_AT_ONCE {
                next = self.events.try_recv().ok();
            }
        }
        events
    }

    fn follow_map(&mut self) -> Result<(), ApiError> {
        let map = self.session.cluster.map.current();
        check_not_stopped(&map, &self.subscription)?;
        if self.wants_all {
            self.attach_new_partitions(&map);
        }
        Ok(())
    }

    fn attach_new_partitions(&mut self, map: &ClusterMap) {
        // If the topic is gone, so is the subscription, and every attachment reports that.
        let grown = map.topic_by_id(self.subscription.topic).filter(|it| it.partitions.len() > self.partitions.len());
        let partitions = grown.and_then(|topic| Partition::all(topic).ok());
        for partition in partitions.unwrap_or_default() {
            if let Entry::Vacant(entry) = self.partitions.entry(partition.id) {
                entry.insert(partition.clone());
                self.attached.add(partition);
            }
        }
    }
}
