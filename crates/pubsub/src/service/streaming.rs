//! `StreamingPull`. Google's clients grant no credit for further messages, and may acknowledge by unary calls at any
//! node. So the partitions' leaders report to the stream when leases end, and the stream grants that much credit
//! itself.

use std::collections::{BTreeMap, VecDeque};

use futures::stream::{BoxStream, StreamExt};
use quorate_broker::convert::packing::split;
use quorate_broker::limits::{
    CREDIT_MESSAGES_MAX, DELIVERIES_BYTES, PEER_CALL_TIMEOUT, REQUEST_TIME_MAX, SETTLEMENT_TIMEOUT, STREAM_STALL,
};
use quorate_broker::{
    AckAction, ApiError, ConsumerEvent, Credit, Deadline, Delivery, DeliveryMemory, Session, SubscribeOptions,
};
use quorate_model::{AckId, Reason};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::deliveries::{Subscriber, Verdict, modification};
use super::{Result, fields};
use crate::google as g;

/// How many responses may wait for the connection.
const RESPONSES: usize = 2;

/// Maximum outstanding byte credit. Limits what this node buffers for a slow client.
const CREDIT_BYTES: u64 = 16 << 20;

type Requests = quorate_broker::Responses<g::StreamingPullRequest>;
type Responses = mpsc::Sender<(Result<g::StreamingPullResponse>, Vec<DeliveryMemory>)>;

/// Starts serving a stream. It ends with OK only if the client closes it, because the Python and Node clients don't
/// reconnect after OK.
pub(super) fn serve(session: Session, requests: Requests) -> BoxStream<'static, Result<g::StreamingPullResponse>> {
    let (responses, outbound) = mpsc::channel(RESPONSES);
    tokio::spawn(async move {
        if let Err(error) = Stream::serve(&session, requests, responses.clone()).await {
            // The error is sent without a timeout, so this waits until the client reads again or is gone.
            let _ = responses.send((Err(error), Vec::new())).await;
        }
    });
    ReceiverStream::new(outbound).map(|(response, _memory)| response).boxed()
}

struct Stream {
    consumer: Subscriber,
    responses: Responses,
    attached: quorate_broker::Consumer,
    /// Messages and bytes in flight, by partition.
    in_flight: BTreeMap<u32, Credit>,
    bytes_max: u64,
    /// Bytes of credit that no delivery has used yet, including credit that was passed on to partition leaders on other
    /// nodes.
    bytes_granted: u64,
    lease_ms: u64,
    /// The deliveries that the application has probably not taken yet, oldest first.
    untaken: VecDeque<AckId>,
    /// How many of the next deliveries count as taken by the application. See [`Stream::estimate_taken`].
    takes: u64,
}

async fn next(requests: &mut Requests) -> Result<Option<g::StreamingPullRequest>> {
    requests.next().await.transpose()
}

fn lease_ms(request: &g::StreamingPullRequest) -> Result<u64> {
    Ok(u64::from(fields::number("stream_ack_deadline_seconds", request.stream_ack_deadline_seconds, 1..=600)?) * 1_000)
}

impl Stream {
    async fn serve(session: &Session, mut requests: Requests, responses: Responses) -> Result<()> {
        let first =
            Deadline::after(REQUEST_TIME_MAX).limit(next(&mut requests)).await.map_err(|_| ApiError::expired())?;
        let Some(first) = first? else { return Ok(()) };
        session.admit(&first).await?;
        let consumer = Subscriber::find(session, &first.subscription).await?;
        let lease_ms = lease_ms(&first)?;
        let limit = |given: i64| u64::try_from(given).ok().filter(|given| *given > 0).unwrap_or(u64::MAX);
        // The options set `prefetches`, because that lets several messages of an ordering key be in flight.
        let consumer_name = session.consumer_name_from(&first.client_id);
        let options = SubscribeOptions {
            prefetches: true,
            follows_leases: true,
            keeps_leases: true,
            consumer_name,
            ..Default::default()
        };
        let attached = session.subscribe(&consumer.name.local, options).await?;
        let in_flight = BTreeMap::new();
        let bytes_max = limit(first.max_outstanding_bytes);
        let bytes_granted = 0;
        let untaken = VecDeque::new();
        let takes = 1;
        let mut stream =
            Self { consumer, responses, attached, in_flight, bytes_max, bytes_granted, lease_ms, untaken, takes };
        stream.grant(limit(first.max_outstanding_messages).min(CREDIT_MESSAGES_MAX));
        let ended = stream.run(first, requests).await;
        // Detaching keeps the leases, because the client may still acknowledge their messages by unary calls or on
        // another stream.
        tokio::spawn(stream.attached.detach());
        ended
    }

    async fn run(&mut self, first: g::StreamingPullRequest, mut requests: Requests) -> Result<()> {
        let mut maps = self.consumer.session.watch_metadata();
        let answers_pings = first.protocol_version > 0;
        self.handle_request(first, false).await?;
        loop {
            tokio::select! {
                events = self.attached.next() => self.handle_events(events?).await?,
                request = next(&mut requests) => {
                    let Some(request) = request? else { return Ok(()) };
                    if !request.subscription.is_empty() || request.max_outstanding_messages != 0 || request.max_outstanding_bytes != 0 {
                        let text = "subscription and flow control belong in the first request of a stream only";
                        return Err(ApiError::new(Reason::InvalidArgument, text));
                    }
                    self.handle_request(request, answers_pings).await?;
                }

                () = maps.next() => self.follow_map()?,

            }
        }
    }

    /// Applies changed settings from the cluster map. Fails if the subscription was deleted.
    fn follow_map(&mut self) -> Result<()> {
        let session = &self.consumer.session;
        let now = Subscriber::of(session, &session.metadata(), self.consumer.name.clone())?;
        if now.info.id != self.consumer.info.id {
            return Err(ApiError::subscription_not_found(&now.info.name));
        }
        self.consumer = now;
        Ok(())
    }

    /// Grants credit for `messages`, and for as many bytes as the client's limit allows.
    fn grant(&mut self, messages: u64) {
        let free = self.bytes_max.saturating_sub(self.in_flight.values().map(|it| it.bytes).sum()).min(CREDIT_BYTES);
        // A message can be larger than the credit that it used, so more credit may be unused than `bytes_granted` says.
        let unused = self.bytes_granted.max(self.attached.unused_bytes());
        self.attached.grant(Credit { messages, bytes: free.saturating_sub(unused) });
        self.bytes_granted = unused.max(free);
    }

    async fn handle_events(&mut self, events: Vec<ConsumerEvent>) -> Result<()> {
        let mut deliveries = Vec::new();
        let mut ended = 0;
        let mut end = None;

        for event in events {
            match event {
                ConsumerEvent::Delivered(more) => {
                    for delivery in &more {
                        let held = self.in_flight.entry(delivery.ack_id.partition.index).or_default();
                        held.messages += 1;
                        let bytes = delivery.record.data.len() as u64;
                        held.bytes += bytes;
                        self.bytes_granted = self.bytes_granted.saturating_sub(bytes);
                    }
                    deliveries.extend(more);
                }
                ConsumerEvent::InFlight(partition, left) => {
                    let held = self.in_flight.entry(partition).or_default();
                    ended += held.messages.saturating_sub(left.messages);
                    *held = Credit { messages: held.messages.min(left.messages), bytes: held.bytes.min(left.bytes) };
                }
                ConsumerEvent::Lost(lost) => {
                    // The stream ends with a permanent error only if this node's cluster map lacks the subscription.
                    // Another node's error becomes transient, because that node may not know the subscription yet.
                    self.follow_map()?;
                    let reason =
                        if lost.error.reason() == Reason::Draining { Reason::Draining } else { Reason::NoLeader };
                    end = Some(ApiError::new(reason, lost.error.message()));
                }
                ConsumerEvent::AckResult(_) | ConsumerEvent::Recalled(_) | ConsumerEvent::RecalledAll(_) => {}
            }
        }

        self.grant(ended);
        self.estimate_taken(&deliveries, ended)?;
        self.deliver(deliveries).await?;
        end.map_or(Ok(()), Err)
    }

    /// Estimates which deliveries the application has taken: the first, and one more for each lease that has ended.
    /// When the stream ends, the remaining deliveries can be returned without counting a failed attempt
    /// (docs/design/front-ends.md).
    fn estimate_taken(&mut self, deliveries: &[Delivery], ended: u64) -> Result<()> {
        self.untaken.extend(deliveries.iter().map(|delivery| delivery.ack_id));
        self.takes += ended;
        while self.takes > 0
            && let Some(taken) = self.untaken.pop_front()
        {
            self.takes -= 1;
            self.attached.note_taken(taken);
        }
        self.attached.set_tracking_bytes(self.untaken.len() * size_of::<AckId>())
    }

    async fn deliver(&mut self, deliveries: Vec<Delivery>) -> Result<()> {
        let Subscriber { session, info, .. } = &self.consumer;
        let ids = || deliveries.iter().map(|delivery| delivery.ack_id);
        if self.lease_ms != info.ack_deadline_ms {
            // Extend the leases before sending, so that this can't override a deadline that the client sets.
            let extend = AckAction::Extend { for_ms: self.lease_ms };
            session.settle(info, &extend, ids().collect(), Deadline::after(PEER_CALL_TIMEOUT)).await?;
        }

        let memory = DeliveryMemory::of(&deliveries);
        for received_messages in split(self.consumer.received(deliveries).await, DELIVERIES_BYTES) {
            let response = g::StreamingPullResponse { received_messages, ..Default::default() };

            self.send(response, memory.clone()).await?;
        }
        Ok(())
    }

    async fn handle_request(&mut self, request: g::StreamingPullRequest, must_answer: bool) -> Result<()> {
        if request.stream_ack_deadline_seconds != 0 {
            self.lease_ms = lease_ms(&request)?;
        }
        let seconds = request.modify_deadline_seconds;
        let ids = request.modify_deadline_ack_ids;
        if seconds.len() != ids.len() {
            return Err(fields::invalid(
                "modify_deadline_seconds",
                &seconds.len(),
                &format!("{} values, one per ack id", ids.len()),
            ));
        }
        self.consumer.check_ack_ids("modify_deadline_ack_ids", &ids)?;
        self.consumer.check_ack_ids("ack_ids", &request.ack_ids)?;
        let mut by_seconds = BTreeMap::<i32, Vec<String>>::new();
        seconds.into_iter().zip(ids).for_each(|(seconds, id)| by_seconds.entry(seconds).or_default().push(id));
        let deadline = Deadline::after(SETTLEMENT_TIMEOUT);
        let mut modified = Vec::new();
        for (seconds, ids) in by_seconds {
            modified.extend(self.consumer.settle(&modification(seconds)?, ids, deadline).await);
        }
        let acked = self.consumer.settle(&self.consumer.ack(), request.ack_ids, deadline).await;
        let response =
            if self.consumer.is_exactly_once { confirmations(&acked, &modified) } else { Default::default() };
        if must_answer || response != Default::default() { self.send(response, Vec::new()).await } else { Ok(()) }
    }

    /// Sends a response with the subscription properties. Clients treat missing properties as turned off.
    async fn send(&self, response: g::StreamingPullResponse, memory: Vec<DeliveryMemory>) -> Result<()> {
        let subscription_properties = Some(g::SubscriptionProperties {
            exactly_once_delivery_enabled: self.consumer.is_exactly_once,
            message_ordering_enabled: self.consumer.info.ordered,
        });
        let sending = self
            .responses
            .send_timeout((Ok(g::StreamingPullResponse { subscription_properties, ..response }), memory), STREAM_STALL);
        sending.await.map_err(|_| ApiError::expired_while(format!("the client has read nothing for {STREAM_STALL:?}")))
    }
}

fn confirmations(acked: &[(String, Verdict)], modified: &[(String, Verdict)]) -> g::StreamingPullResponse {
    let ids = |all: &[(String, Verdict)], wanted| {
        all.iter().filter(|(_, it)| *it == wanted).map(|(id, _)| id.clone()).collect()
    };
    g::StreamingPullResponse {
        acknowledge_confirmation: (!acked.is_empty()).then(|| g::AcknowledgeConfirmation {
            ack_ids: ids(acked, Verdict::Done),
            invalid_ack_ids: ids(acked, Verdict::Invalid),
            unordered_ack_ids: ids(acked, Verdict::Unordered),
            temporary_failed_ack_ids: ids(acked, Verdict::Temporary),
        }),
        modify_ack_deadline_confirmation: (!modified.is_empty()).then(|| g::ModifyAckDeadlineConfirmation {
            ack_ids: ids(modified, Verdict::Done),
            invalid_ack_ids: ids(modified, Verdict::Invalid),
            temporary_failed_ack_ids: ids(modified, Verdict::Temporary),
        }),
        ..Default::default()
    }
}
