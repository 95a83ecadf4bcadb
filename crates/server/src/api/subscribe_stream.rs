//! One subscriber's stream: deliveries and answers out, credit and what became of deliveries in.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::stream::{BoxStream, StreamExt};
use quorate_model::{AckId, ClusterMap, PartitionId, Reason, SubscriptionInfo};
use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::Request as Wire;
use quorate_proto::v1::subscribe_response::Response as Content;
use rustc_hash::FxHashSet;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;

use super::allowance::Allowance;
use super::subscriber::{Said, check_count, find, settlement};
use crate::dispatch::{self, Answered, Attachments, Credit, Event, Lost, Say, Session, Taken, packed};
use crate::error::ApiError;
use crate::ingress::deadline::Deadline;
use crate::ingress::visit::{Inbound, Judged};
use crate::limits::{DISPATCH_ORDERS_AT_ONCE, REQUEST_TIME_MAX, STREAM_ANSWERS, STREAM_STALL};
use crate::routing::front::{Front, Partition};
use crate::routing::router::Routing;

type Answer = Result<v1::SubscribeResponse, ApiError>;

/// Reads the first request and starts serving the stream.
pub(super) async fn serve(
    front: &Arc<Front>,
    request: Request<Inbound<v1::SubscribeRequest>>,
    deadline: Deadline,
) -> Result<BoxStream<'static, Answer>, ApiError> {
    let routing = Routing::of(request.metadata());
    let mut inbound = request.into_inner();
    let first = deadline.limit(inbound.message()).await;
    let first = first.map_err(|_| ApiError::expired())?.map_err(|status| ApiError::unreadable(&status))?;
    let first = first.map(Judged::allowed).transpose()?;
    let Some(Wire::Open(open)) = first.and_then(|first| first.request) else {
        return Err(ApiError::invalid(Reason::InvalidArgument, "request", "", "`open` as the first request"));
    };
    let (subscription, partitions) = find(front, &open.subscription, &open.partitions).await?;
    let maps = open.partitions.is_empty().then(|| front.map.watch());
    let by_id = partitions.iter().map(|partition| (partition.id, partition.clone())).collect();
    let mut allowance = Allowance::new(front, inbound.caller(), &subscription.name);
    allowance.put(credit(open.credit.unwrap_or_default()));
    let (session, events) = front.dispatch.session(allowance.purse().clone(), open.has_store.then(Taken::default));
    let attached = Attachments::of(front, &subscription, partitions, &session, routing);
    let (answers, outbound) = mpsc::channel(STREAM_ANSWERS);
    let stream = Stream {
        front: Arc::clone(front),
        subscription,
        partitions: by_id,
        maps,
        session,
        allowance,
        attached,
        elsewhere: JoinSet::new(),
        stored: Stored::default(),
        answers,
    };
    tokio::spawn(stream.run(inbound, events));
    Ok(ReceiverStream::new(outbound).boxed())
}

fn credit(wire: v1::Credit) -> Credit {
    Credit { messages: wire.messages.into(), bytes: wire.bytes }
}

struct Stream {
    front: Arc<Front>,
    subscription: Arc<SubscriptionInfo>,
    partitions: BTreeMap<PartitionId, Partition>,
    /// Tells of partitions that the topic gets later, if all of them are wanted.
    maps: Option<watch::Receiver<Arc<ClusterMap>>>,
    session: Session,
    allowance: Allowance,
    attached: Attachments,
    /// What other nodes are being told.
    elsewhere: JoinSet<Vec<Answered>>,
    stored: Stored,
    answers: mpsc::Sender<Answer>,
}

/// Deliveries that the client has fetched and its application hasn't taken, in the order of the stream.
#[derive(Default)]
struct Stored {
    /// `None`: this node can't read the ack id, because a newer one made it.
    deliveries: VecDeque<Option<AckId>>,
    /// Number of deliveries that the application has taken.
    taken: u64,
    /// Those of them that it hasn't settled.
    in_work: FxHashSet<Lease>,
}

/// A delivery, among those of one subscription: its partition, and the leader's term and number for it.
type Lease = (PartitionId, u64, u64);

fn lease(delivery: &AckId) -> Lease {
    (delivery.partition, delivery.term, delivery.lease.0)
}

impl Stored {
    fn add(&mut self, deliveries: &[v1::Delivery]) {
        self.deliveries.extend(deliveries.iter().map(|delivery| AckId::parse(&delivery.ack_id).ok()));
    }

    /// Notes that the application has taken `total` deliveries. Returns the last one of each partition among those that are new.
    fn take(&mut self, total: u64) -> Result<Vec<AckId>, ApiError> {
        let more = total.checked_sub(self.taken).and_then(|more| usize::try_from(more).ok());
        let Some(more) = more.filter(|more| *more <= self.deliveries.len()) else {
            let expected = format!("{} to {}", self.taken, self.taken + self.deliveries.len() as u64);
            return Err(ApiError::invalid(Reason::InvalidArgument, "credit.taken", &total, &expected));
        };
        self.taken = total;
        let mut last = BTreeMap::new();
        for delivery in self.deliveries.drain(..more).flatten() {
            self.in_work.insert(lease(&delivery));
            last.insert(delivery.partition, delivery);
        }
        Ok(last.into_values().collect())
    }

    fn settle(&mut self, delivery: &AckId) {
        self.in_work.remove(&lease(delivery));
    }

    /// The delivery that an application without work may have got before it died.
    fn first(&self) -> Option<AckId> {
        self.deliveries.front().copied().flatten().filter(|_| self.in_work.is_empty())
    }
}

impl Stream {
    async fn run(mut self, mut inbound: Inbound<v1::SubscribeRequest>, mut events: mpsc::UnboundedReceiver<Event>) {
        let draining = self.front.draining.clone();
        let mut reading = true;
        let ending = loop {
            let sent = tokio::select! {
                event = events.recv() => match event {
                    Some(event) => self.pass_on(event, &mut events).await,
                    None => break None,
                },
                request = inbound.message(), if reading => match request {
                    Ok(Some(request)) => match self.hear(request).await {
                        Ok(()) => Ok(()),
                        Err(error) => break Some(error),
                    },
                    // What was said before is still answered; nothing more is delivered once the stream is closed.
                    Ok(None) => {
                        reading = false;
                        Ok(())
                    }
                    Err(status) => {
                        self.note_first();
                        break Some(ApiError::unreadable(&status));
                    }
                },
                Some(answered) = self.elsewhere.join_next() => {
                    let answered = answered.unwrap_or_default();
                    self.send(settlements(&answered)).await
                }
                Lost { partition, error } = self.attached.lost() => {
                    if !error.is_about_leadership() {
                        break Some(error);
                    }
                    let ended = v1::PartitionEnded { partition, error: Some(error.clone().into_publish_error()) };
                    let sent = self.send(Content::Ended(ended)).await;
                    if self.attached.is_empty() { break Some(error) } else { sent }
                }
                () = self.allowance.ready() => {
                    self.allowance.hand_out();
                    Ok(())
                }
                () = changed(&mut self.maps) => {
                    self.grow();
                    Ok(())
                }
                () = draining.cancelled() => break Some(ApiError::draining()),
            };
            if sent.is_err() {
                self.note_first();
                return;
            }
            if !reading && self.elsewhere.is_empty() {
                break None;
            }
        };
        if let Some(error) = ending {
            // A client that is gone doesn't need to hear why.
            let _ = self.answers.send_timeout(Err(error), STREAM_STALL).await;
        }
    }

    /// Attaches to partitions that the topic has got since.
    fn grow(&mut self) {
        let map = self.front.map.current();
        let topic = map.topic_by_id(self.subscription.topic);
        // Without its topic the subscription is gone too, as every attachment finds.
        for partition in topic.and_then(|topic| Partition::all(topic).ok()).unwrap_or_default() {
            if let Entry::Vacant(place) = self.partitions.entry(partition.id) {
                place.insert(partition.clone());
                self.attached.add(partition);
            }
        }
    }

    /// Sends an event, and with it the answers that came at the same time.
    async fn pass_on(&mut self, event: Event, events: &mut mpsc::UnboundedReceiver<Event>) -> Result<(), ()> {
        let (mut deliveries, mut answered) = (Vec::new(), Vec::new());
        let mut next = Some(event);
        while let Some(event) = next.take() {
            match event {
                Event::Delivered(more) => deliveries.extend(more),
                Event::Answered(one) => answered.push(one),
                Event::Waiting | Event::Idle | Event::InFlight(..) => {}
            }
            if deliveries.len() + answered.len() < DISPATCH_ORDERS_AT_ONCE {
                next = events.try_recv().ok();
            }
        }
        if !answered.is_empty() {
            self.send(settlements(&answered)).await?;
        }
        if self.session.taken.is_some() {
            self.stored.add(&deliveries);
        }
        self.front.metrics.delivered(&deliveries);
        for response in packed(deliveries) {
            self.allowance.charge(&response);
            self.send(Content::Deliveries(response)).await?;
        }
        Ok(())
    }

    /// A client that doesn't read what it has granted credit for is given up after a while.
    async fn send(&self, content: Content) -> Result<(), ()> {
        let response = v1::SubscribeResponse { response: Some(content) };
        self.answers.send_timeout(Ok(response), STREAM_STALL).await.map_err(drop)
    }

    /// The application has got so many deliveries of the stream.
    fn note_taken(&mut self, total: u64) -> Result<(), ApiError> {
        let Some(taken) = &self.session.taken else {
            let expected = "none, because `open.has_store` wasn't set";
            return Err(ApiError::invalid(Reason::InvalidArgument, "credit.taken", &total, expected));
        };
        self.stored.take(total)?.into_iter().for_each(|last| taken.note(last));
        Ok(())
    }

    /// The client is gone. At most one message of its store counts as an attempt.
    fn note_first(&self) {
        if let (Some(taken), Some(first)) = (&self.session.taken, self.stored.first()) {
            taken.note(first);
        }
    }

    async fn hear(&mut self, request: Judged<v1::SubscribeRequest>) -> Result<(), ApiError> {
        let said = match request.allowed()?.request {
            Some(Wire::Credit(more)) => {
                if more.taken > 0 {
                    self.note_taken(more.taken)?;
                }
                self.allowance.put(credit(more));
                return Ok(());
            }
            Some(Wire::Ack(ack)) => Said::Ack(ack),
            Some(Wire::Nack(nack)) => Said::Nack(nack),
            Some(Wire::Extend(extend)) => Said::Extend(extend),
            Some(Wire::Open(_)) | None => {
                let expected = "credit, ack, nack or extend after the first request";
                return Err(ApiError::invalid(Reason::InvalidArgument, "request", "", expected));
            }
        };
        let (say, ack_ids) = said.check()?;
        check_count(&ack_ids)?;
        let settles = !matches!(say, Say::Extend { .. });
        let (mut by_partition, mut invalid) = (BTreeMap::<PartitionId, Vec<AckId>>::new(), Vec::new());
        for ack_id in ack_ids {
            match AckId::parse(&ack_id) {
                Ok(id) if id.subscription == self.subscription.id => {
                    if settles {
                        self.stored.settle(&id);
                    }
                    by_partition.entry(id.partition).or_default().push(id);
                }
                _ => {
                    let (action, outcome) = (say.action().into(), v1::Outcome::Invalid.into());
                    invalid.push(v1::Settlement { ack_id, action, outcome });
                }
            }
        }
        if !invalid.is_empty() {
            // Whether the client still reads shows with the next event.
            let _ = self.send(Content::Settlements(v1::Settlements { settlements: invalid })).await;
        }
        for (partition, deliveries) in by_partition {
            self.say(partition, &say, deliveries).await;
        }
        Ok(())
    }

    /// Tells the actor of this node, or has the node that leads told.
    async fn say(&mut self, partition: PartitionId, say: &Say, deliveries: Vec<AckId>) {
        if let Some(partition) = self.partitions.get(&partition)
            && dispatch::say_here(&self.front, &self.subscription, partition, say, &deliveries, &self.session).await
        {
            return;
        }
        let (front, subscription, say) = (Arc::clone(&self.front), Arc::clone(&self.subscription), say.clone());
        let deadline = Deadline::after(REQUEST_TIME_MAX);
        self.elsewhere.spawn(async move { dispatch::say(&front, &subscription, &say, deliveries, deadline).await });
    }
}

/// Resolves when there is a newer map, to whoever wants one.
async fn changed(maps: &mut Option<watch::Receiver<Arc<ClusterMap>>>) {
    let newer = match maps {
        Some(maps) => maps.changed().await.is_ok(),
        None => false,
    };
    if !newer {
        std::future::pending::<()>().await;
    }
}

fn settlements(answered: &[Answered]) -> Content {
    Content::Settlements(v1::Settlements { settlements: answered.iter().map(settlement).collect() })
}
