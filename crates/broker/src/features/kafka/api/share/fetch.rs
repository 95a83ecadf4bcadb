//! Pulls records for a share session, from the partitions that this node leads.
//!
//! A record that is being retried and has few attempts left *goes alone*: it is sent in a response without any other
//! record. If it crashes its consumer, it then doesn't use up the attempts of other records. [`plan::goes_alone`]
//! decides which records those are.

mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all, select_all};
use quorate_model::access::{Permission, Resource};
use quorate_model::limits::ACK_DEADLINE_MS_DEFAULT;
use quorate_model::partition::subscription::deliver::Return;
use quorate_model::{AckId, Offset, PartitionId, Reason, SubscriptionInfo, TopicId};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep, sleep_until};

use self::plan::{FetchWait, PAUSE, Selection};
use super::ShareRequest;
use super::sessions::return_records;
use crate::access::quotas::Meters;
use crate::delivery::consumers::attach::Attachments;
use crate::delivery::dispatch::{
    ConsumerKind, Credit, CreditWindow, Delivery, DeliveryMemory, Event, PrefetchProgress, content_bytes,
};
use crate::features::kafka::api::log::selected;
use crate::features::kafka::engine::share_sessions::HeldRecord;
use crate::platform::error::ApiError;
use crate::platform::limits::{ACK_IDS_MAX, DELIVERIES_BYTES};
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::consuming::fitting;
use crate::session::{Admission, Session};

/// The shortest wait of a fetch whose member must first acknowledge a record.
const ACK_PAUSE_MIN: Duration = Duration::from_millis(1);

/// The longest random delay before a member that hasn't acknowledged anything in its session gets a record that has few
/// attempts left, and is therefore sent without other records. After a member's crash, each node has such a record
/// ready. Without the delay, the nodes would all send theirs to the next member at the same moment, and one record that
/// crashes it would cost all of them an attempt.
const STAGGER_MS_MAX: u64 = 300;

/// The limits of one fetch.
#[derive(Clone, Copy, Debug)]
pub struct ShareFetchLimits {
    /// The most records in the response.
    pub records_max: usize,
    /// The fetch waits while its records have fewer bytes.
    pub bytes_min: usize,
    /// The most bytes of keys, values and headers, unless the first record has more.
    pub bytes_max: usize,
    /// How long the fetch waits for `bytes_min`.
    pub wait: Duration,
}

/// Consecutive records that are in flight to the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acquired {
    /// The first offset.
    pub first: Offset,
    /// The last offset.
    pub last: Offset,
    /// The number of this attempt, from 1.
    pub attempt: u32,
}

/// The records of one partition.
#[derive(Debug, Default)]
pub struct FetchedShare {
    /// Batches in Kafka's format, in chunks that follow each other. They have only acquired records, by offset.
    pub chunks: Vec<Bytes>,
    /// The offsets and attempts of the records in `chunks`.
    pub acquired: Vec<Acquired>,
}

/// The result of a fetch.
#[derive(Default)]
pub struct ShareFetched {
    /// The partitions that have records or an error.
    pub partitions: BTreeMap<PartitionId, Result<FetchedShare, ApiError>>,
    /// The memory that the node has reserved for the records. Keep this value until the response is written.
    pub memory: Vec<DeliveryMemory>,
}

/// A subscription that a fetch pulls from.
struct Source {
    subscription: Arc<SubscriptionInfo>,
    partitions: BTreeMap<u32, Partition>,
    meters: Meters,
}

type Sources = BTreeMap<TopicId, Source>;

/// The consumer that a fetch has attached to the partitions of all its sources.
struct AttachedConsumer {
    /// The deliveries of all partitions.
    events: UnboundedReceiver<Event>,
    /// The topic of each element of `attachments`.
    topics: Vec<TopicId>,
    attachments: Vec<Attachments>,
}

impl Session {
    /// The shortest ack deadline among the subscriptions of a session's group.
    #[must_use]
    pub fn share_lock_duration(&self, request: &ShareRequest) -> Duration {
        let map = self.cluster.map.current();
        let ids =
            map.share_groups().get(&request.session.key.group).into_iter().flat_map(|it| it.subscriptions.values());
        let shortest = ids.filter_map(|id| map.subscription_by_id(*id)).map(|it| it.ack_deadline_ms).min();
        Duration::from_millis(shortest.unwrap_or(ACK_DEADLINE_MS_DEFAULT))
    }

    /// Returns the records that are ready in a session's partitions, or waits for some until `interrupted` resolves.
    pub fn fetch_shared<'a>(
        &'a self,
        request: &'a ShareRequest,
        limits: ShareFetchLimits,
        interrupted: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, ShareFetched> {
        Box::pin(async move {
            let mut fetched = ShareFetched::default();
            let sources = self.sources(request, &mut fetched).await;

            // If the member has just got a record that goes alone, it gets no other until it has acknowledged that
            // record, or has held it for `ISOLATION_TIME`.
            let records_max = {
                let mut state = request.session.state.lock();
                let wanted = limits.records_max.min(if state.expects_alone { 1 } else { ACK_IDS_MAX });
                if state.holds_recent_alone() { 0 } else { state.reserve_records(wanted) }
            };
            if records_max == 0 {
                pause_for_ack(request, limits.wait).await;
                return fetched;
            }

            let bytes_max = limits.bytes_max.clamp(1, DELIVERIES_BYTES);
            let limits = ShareFetchLimits { records_max, bytes_max, ..limits };
            let (mut deliveries, is_interrupted) =
                self.collect_shared(request, &sources, limits, interrupted, &mut fetched).await;
            let delivered_at = Instant::now();

            let sent = if is_interrupted { 0 } else { select(request, &mut deliveries, bytes_max).await };
            let mut unsent = Vec::from_iter(deliveries.drain(sent..).map(|delivery| delivery.ack_id));
            let is_held_back = !is_interrupted && sent == 0 && !unsent.is_empty();
            unsent.extend(self.read_shared(request, &sources, deliveries, delivered_at, &mut fetched).await);

            request.session.state.lock().release_memory();
            return_records(&self.broker, unsent, Return::Untouched).await;
            if is_held_back {
                pause_for_ack(request, limits.wait).await;
            }
            fetched
        })
    }

    /// Finds the subscription for each topic of a session, and checks the caller's permission on it. Adds an error to
    /// `fetched` for each partition that can't be fetched, and leaves out the topics whose quota is used up.
    async fn sources(&self, request: &ShareRequest, fetched: &mut ShareFetched) -> Sources {
        let group = &request.session.key.group;
        let mut sources = Sources::new();
        let all = Vec::from_iter(request.session.state.lock().partitions().iter().copied());
        let mut map = self.cluster.map.current();
        let is_known = |id: &PartitionId| {
            map.share_subscription(group, id.topic).is_some()
                && map.topic_by_id(id.topic).is_some_and(|topic| id.index < topic.partition_count())
        };
        if !all.iter().all(is_known) {
            // The group's coordinator may have assigned the partitions from a newer map than this node's.
            map = self.cluster.fresh_map(self.deadline.within(PAUSE * 20)).await;
        }

        for ids in all.chunk_by(|one, next| one.topic == next.topic) {
            let admitted = match map.topic_by_id(ids[0].topic).zip(map.share_subscription(group, ids[0].topic)) {
                Some((topic, subscription)) => self.admit_source(subscription).await.map(|source| (topic, source)),
                None => Err(ApiError::new(
                    Reason::TopicNotFound,
                    "no member of the share group has subscribed to such a topic",
                )),
            };
            match admitted {
                Ok((_, source)) if source.meters.delay(Resource::Out).is_some() => {
                    self.broker.diagnostics.samples.set_throttled(source.subscription.id);
                }
                Ok((topic, mut source)) => {
                    for id in ids {
                        match Partition::of(topic, id.index) {
                            Ok(partition) => _ = source.partitions.insert(id.index, partition),
                            Err(error) => _ = fetched.partitions.insert(*id, Err(error)),
                        }
                    }
                    sources.insert(topic.id, source);
                }
                Err(error) => fetched.partitions.extend(ids.iter().map(|id| (*id, Err(error.clone())))),
            }
        }
        sources
    }

    async fn admit_source(&self, subscription: &Arc<SubscriptionInfo>) -> Result<Source, ApiError> {
        self.cluster.accepting()?;
        // A used-up quota only stops further records. It must not pause the connection, because that would also delay
        // the member's acknowledgements.
        let unpaused = self.without_pauses();
        let name = subscription.name.as_str();
        let meters =
            unpaused.enter(Admission::default(), &|needs| needs.on(Permission::SubscriptionsConsume, name)).await?;
        self.check_consumable(subscription).await?;
        Ok(Source { subscription: Arc::clone(subscription), partitions: BTreeMap::new(), meters })
    }

    /// Attaches one consumer to all partitions. They share its credit, so together they stay within the fetch's limits.
    fn attach_consumer(&self, request: &ShareRequest, sources: &Sources, limits: ShareFetchLimits) -> AttachedConsumer {
        let window = CreditWindow::new(Credit { messages: limits.records_max as u64, bytes: limits.bytes_max as u64 });
        // No delivery is reported as taken, so the deliveries of a cancelled fetch don't count as attempts.
        let (mut consumer, events) = self.broker.dispatch.session(window, Some(PrefetchProgress::default()));
        consumer.identity = self.consumer_identity(ConsumerKind::Pull, &request.session.key.member).unwrap_or_default();
        Arc::make_mut(&mut consumer.identity).is_share_member = true;
        // The leases end with a transfer of leadership: clients acknowledge a record only at the node that has sent it.
        consumer.one_per_key = true;

        // The first partition with a backlog takes all credit, so each fetch attaches in another order.
        let attach = |source: &Source| {
            let mut partitions = Vec::from_iter(source.partitions.values().cloned());
            fastrand::shuffle(&mut partitions);
            Attachments::of(&self.broker.dispatch, &source.subscription, partitions, &consumer, Routing::Direct)
        };
        let mut topics = Vec::from_iter(sources.keys().copied());
        fastrand::shuffle(&mut topics);
        let attachments = Vec::from_iter(topics.iter().map(|id| attach(&sources[id])));
        AttachedConsumer { events, topics, attachments }
    }

    /// Receives deliveries until [`FetchWait`] ends the wait. Also returns whether `interrupted` has resolved, which
    /// means that the client has gone or the node stops. Adds an error to `fetched` for each partition that fails.
    async fn collect_shared(
        &self,
        request: &ShareRequest,
        sources: &Sources,
        limits: ShareFetchLimits,
        mut interrupted: BoxFuture<'_, ()>,
        fetched: &mut ShareFetched,
    ) -> (Vec<Delivery>, bool) {
        let AttachedConsumer { mut events, topics, mut attachments } = self.attach_consumer(request, sources, limits);
        let mut wait = FetchWait::new(limits, !fetched.partitions.is_empty(), Instant::now());
        let mut deliveries = Vec::new();
        let mut is_interrupted = false;

        while !wait.is_full() && !is_interrupted {
            let until = wait.until();
            let has_sources = !attachments.is_empty();
            let lost = async {
                select_all(attachments.iter_mut().map(|it| it.lost().boxed())).map(|(lost, at, _)| (lost, at)).await
            };
            tokio::select! {
                biased;
                () = &mut interrupted => is_interrupted = true,
                Some(event) = events.recv() => if let Event::Delivered(more) = event {
                    let bytes = more.iter().map(|delivery| content_bytes(&delivery.record)).sum::<usize>();
                    wait.add_deliveries(more.len(), bytes, Instant::now(), || self.share_lock_duration(request));
                    deliveries.extend(more);
                },
                (lost, at) = lost, if has_sources => {
                    fetched.partitions.insert(PartitionId::new(topics[at], lost.partition), Err(lost.error));
                    wait.add_error(Instant::now());
                }
                () = sleep_until(until) => break,
            }
        }

        // Deliveries can arrive until the last attachment has ended, so `detach` collects the rest.
        attachments.iter().for_each(Attachments::leave_keeping_leases);
        if let Some(last) = attachments.pop() {
            drop(attachments);
            deliveries.extend(last.detach(events).await);
        }

        // A leader that is cut off delivers nothing, and doesn't see its successor. The client must look for another.
        let partitions = sources.values().flat_map(|source| source.partitions.values());
        for partition in partitions.filter(|it| deliveries.is_empty() && !self.cluster.has_working_leader(it)) {
            fetched.partitions.entry(partition.id).or_insert_with(|| Err(ApiError::no_leader(&partition.label())));
        }
        (deliveries, is_interrupted)
    }

    /// Reads the records of deliveries into the response, and makes the session hold them. Returns the deliveries that
    /// aren't sent after all, because their records are gone or unreadable, or the session has ended.
    async fn read_shared(
        &self,
        request: &ShareRequest,
        sources: &Sources,
        mut deliveries: Vec<Delivery>,
        delivered_at: Instant,
        fetched: &mut ShareFetched,
    ) -> Vec<AckId> {
        fetched.memory = DeliveryMemory::of(&deliveries);
        let place = |delivery: &Delivery| (delivery.ack_id.partition, delivery.ack_id.position.offset());
        // Clients match records with their acquired ranges in one pass, so both must be sorted by offset. Of two
        // deliveries of one record, only the later delivery is valid.
        deliveries.sort_by_key(|delivery| (place(delivery), std::cmp::Reverse(delivery.ack_id.lease)));
        deliveries.dedup_by_key(|delivery| place(delivery));

        let reads = deliveries.chunk_by(|one, next| one.ack_id.partition == next.ack_id.partition).map(
            |of_partition| async move {
                let id = of_partition[0].ack_id.partition;
                let source = &sources[&id.topic];
                let mut read = Err(ApiError::no_leader("the partition"));
                let partition = &source.partitions[&id.index];
                if let Some(group) = self.cluster.router.groups().get(partition.group) {
                    read = selected::read(&group, partition, of_partition).await;
                }
                (source, partition, of_partition, read)
            },
        );
        let reads = join_all(Vec::from_iter(reads)).await;

        let mut unsent = Vec::new();
        let mut state = request.session.state.lock();
        for (source, partition, of_partition, read) in reads {
            let until = delivered_at + Duration::from_millis(source.subscription.ack_deadline_ms);
            let mut share = FetchedShare::default();
            let offsets = read.as_ref().ok().filter(|_| !state.is_closed).map_or(&[][..], |read| &read.offsets);
            let mut sent = Vec::with_capacity(offsets.len());
            for delivery in of_partition {
                if offsets.get(sent.len()) == Some(&delivery.ack_id.position.offset()) {
                    state.hold(HeldRecord {
                        ack_id: delivery.ack_id,
                        until,
                        sent: delivered_at,
                        is_alone: goes_alone(delivery),
                    });
                    share.add(delivery);
                    sent.push(delivery);
                } else {
                    unsent.push(delivery.ack_id);
                }
            }

            source.meters.charge(Resource::Out, self.count_delivered(&partition.topic, sent.iter().copied()));
            if read.is_err() || !sent.is_empty() {
                fetched.partitions.insert(partition.id, read.map(|read| FetchedShare { chunks: read.chunks, ..share }));
            }
        }
        unsent
    }
}

impl FetchedShare {
    fn add(&mut self, delivery: &Delivery) {
        let offset = delivery.ack_id.position.offset();
        let attempt = delivery.attempt;
        match self.acquired.last_mut() {
            Some(run) if run.attempt == attempt && run.last.next() == offset => run.last = offset,
            _ => self.acquired.push(Acquired { first: offset, last: offset, attempt }),
        }
    }
}

fn goes_alone(delivery: &Delivery) -> bool {
    plan::goes_alone(delivery.attempt, delivery.run_alone, delivery.attempts_left)
}

/// Moves the deliveries to send to the front, and returns their number. If a delivery has to go alone, only that
/// delivery is sent, and only once the member holds no other recent record.
async fn select(request: &ShareRequest, deliveries: &mut [Delivery], bytes_max: usize) -> usize {
    let alone = plan::next_alone(deliveries.iter().map(|delivery| goes_alone(delivery).then_some(delivery.attempt)));
    let selection = {
        let mut state = request.session.state.lock();
        state.expects_alone = alone.is_some();
        // `holds_recent` visits all held records, so it is called only if its result matters.
        plan::selection(alone, alone.is_some() && state.holds_recent(), state.has_acknowledged)
    };

    match selection {
        // The consumer's credit counts only the data of records, whereas the fetch's limit includes keys and headers.
        Selection::AllThatFit => fitting(deliveries, bytes_max, |delivery| content_bytes(&delivery.record)),
        Selection::WaitForAck => 0,
        Selection::Alone { index, is_staggered } => {
            deliveries.swap(0, index);
            if is_staggered {
                sleep(Duration::from_millis(fastrand::u64(..STAGGER_MS_MAX))).await;
            }
            1
        }
    }
}

/// Delays the empty response of a fetch that may send nothing until its member acknowledges a record.
///
/// The fetch can't wait for the acknowledgement itself: a connection serves one request at a time, and clients send the
/// acknowledgement only after this response.
async fn pause_for_ack(request: &ShareRequest, wait: Duration) {
    let held_for = request.session.state.lock().newest_held_for();
    sleep(ack_pause(held_for).min(wait)).await;
}

/// Returns half of the time for which the member has held its newest record. So the acknowledgement of a short job is
/// hardly delayed, and a long job causes few fetches.
fn ack_pause(held_for: Option<Duration>) -> Duration {
    held_for.map_or(PAUSE, |held_for| (held_for / 2).clamp(ACK_PAUSE_MIN, PAUSE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_share_fetch_pauses_for_half_the_time_that_its_member_has_held_a_record() {
        let pause_after = |held_ms: u64| ack_pause(Some(Duration::from_millis(held_ms)));

        assert_eq!([0, 10, 100, 4_000].map(pause_after), [ACK_PAUSE_MIN, Duration::from_millis(5), PAUSE, PAUSE]);
        assert_eq!(ack_pause(None), PAUSE);
    }
}
