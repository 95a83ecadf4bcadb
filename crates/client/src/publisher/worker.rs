//! [`Worker`]: the task that owns a publisher's lanes and streams. A *lane* is the queue and the in-flight batches of
//! one partition. It does no I/O, but returns *effects*, such as "send this batch", which the worker performs.

mod intake;
mod outcomes;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_proto::v1 as pb;
use quorate_types::{CodecChoice, PartitionId, ProducerId, Reason, Record};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::Instant;
use tracing::debug;

use super::batch::encode;
use super::congestion::{HeldBack, is_congested};
use super::deduplicated::Sequencer;
use super::key_gate::KeyGate;
use super::lane::{Effect, Lane, LaneSettings, Outcome};
use super::outcome::{Resolution, Totals};
use super::partitioner::Partitioner;
use super::status::PublisherStatus;
use super::stream::{StreamEvent, StreamId, Streams};
use super::timed::Claim;
use crate::burst::Burst;
use crate::error::{Cause, ClientError};
use crate::retry::Backoff;
use crate::routing::{Leadership, Route, Router, TopicRef};
use crate::span::Span;

/// The most messages or responses taken per loop iteration before sending, so that they are batched.
const TURN_MESSAGES_MAX: usize = 1024;

/// Number of consecutive failures after which the cluster map is refreshed, in case it is stale.
const FAILURES_UNTIL_REFRESH: u32 = 3;

/// A command from the publisher handle. The byte budget limits how many messages are queued.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly every request is a message, and a box would cost an allocation")]
pub(super) enum Request {
    Publish {
        record: Record,
        partition: Option<u32>,
        id: Option<String>,
        bytes: usize,
        deadline: Instant,
        claim: Option<Claim>,
        ticket: Ticket,
    },
    Flush(oneshot::Sender<Totals>),
    /// Resumes one paused ordering key, or all.
    Resume(Option<Bytes>),
}

/// Waits for the outcome of one message, and holds its share of the byte budget until then.
#[derive(Debug)]
pub(super) struct Ticket {
    pub(super) reply: oneshot::Sender<Resolution>,
    pub(super) span: Span,
    /// The ordering key to pause if the message fails. Empty: none.
    pub(super) key: Bytes,
    /// Whether the message is from `send_within`, whose caller learns of a failure itself.
    pub(super) is_timed: bool,
    pub(super) _budget: OwnedSemaphorePermit,
}

#[derive(Debug, Clone)]
pub(super) struct WorkerSettings {
    pub(super) topic: TopicRef,
    pub(super) partitions: u32,
    pub(super) codec: CodecChoice,
    pub(super) producer: Option<ProducerId>,
    pub(super) lane: LaneSettings,
}

/// Calls with deduplicated messages in flight. Each ends with its partition and the outcomes.
type Calls = FuturesUnordered<BoxFuture<'static, (u32, Vec<(Ticket, Outcome)>)>>;

pub(super) struct Worker {
    settings: WorkerSettings,
    router: Arc<Router>,
    status: Arc<PublisherStatus>,
    requests: mpsc::UnboundedReceiver<Request>,
    events: mpsc::UnboundedReceiver<StreamEvent>,
    streams: Streams,
    calls: Calls,
    partitioner: Partitioner,
    slots: Vec<Slot>,
    /// Lanes by the time at which they want to be polled.
    timers: BTreeSet<(Instant, u32)>,
    /// The lanes that had an event in this loop iteration.
    touched: BTreeSet<u32>,
    held_back: HeldBack,
    flushes: Vec<Flush>,
    totals: Totals,
}

/// A lane with its route, backoff and timer.
struct Slot {
    lane: Lane<Ticket>,
    sequencer: Sequencer<Ticket>,
    /// Holds back the messages of paused keys. It stays empty unless the publisher pauses keys.
    gate: KeyGate<Ticket>,
    backoff: Backoff,
    route: Option<(StreamId, Route)>,
    leadership: Leadership,
    /// Whether the cluster map shows that the partition has lost its leader.
    is_down: bool,
    timer: Option<Instant>,
    accepted: u64,
    /// The value of `accepted` after the last message that isn't timed. A flush waits for that many.
    flush_target: u64,
}

struct Flush {
    /// For each partition, the number of messages that must be settled.
    targets: Vec<u64>,
    reply: oneshot::Sender<Totals>,
}

impl Worker {
    pub(super) fn new(
        settings: WorkerSettings,
        router: Arc<Router>,
        status: Arc<PublisherStatus>,
        requests: mpsc::UnboundedReceiver<Request>,
    ) -> Self {
        let (streams, events) = Streams::new();
        let start = fastrand::u32(..settings.partitions);
        let partitioner =
            Partitioner::new(settings.partitions, settings.lane.batch_records, settings.lane.batch_bytes, start)
                .with_key_hash(settings.topic.id.partitioner());
        let slots = (0..settings.partitions).map(|_| Slot::new(settings.lane, &router)).collect();
        Self {
            settings,
            router,
            status,
            requests,
            events,
            streams,
            calls: Calls::new(),
            partitioner,
            slots,
            timers: BTreeSet::new(),
            touched: BTreeSet::new(),
            held_back: HeldBack::default(),
            flushes: Vec::new(),
            totals: Totals::default(),
        }
    }

    /// Ends when every handle is gone and every message has its outcome.
    pub(super) async fn run(mut self) {
        let mut routes = self.router.watch_routes();
        self.follow_map();
        let mut open = true;
        while open || self.slots.iter().any(|slot| !slot.lane.is_empty() || !slot.sequencer.is_empty()) {
            let timer = self.timers.first().map(|(at, _)| *at);
            let before = self.totals;
            tokio::select! {
                request = self.requests.recv(), if open => match request {
                    Some(request) => self.take_requests(request),
                    None => {
                        open = false;
                        self.flush_lanes();
                    }
                },
                Some(event) = self.events.recv() => self.take_events(event),
                Some((partition, outcomes)) = self.calls.next() => self.end_call(partition, outcomes),
                () = routes.changed() => {
                    self.follow_map();
                    self.touch_busy();
                }
                () = sleep_until(timer) => self.touch_due(),
            }

            // Let the application finish a burst of messages, so that they share batches.
            let accepted = |totals: &Totals| usize::try_from(totals.accepted - before.accepted).unwrap_or(usize::MAX);
            let published = usize::try_from(self.totals.published - before.published).unwrap_or(usize::MAX);
            let mut burst = Burst::after(accepted(&self.totals).max(published));
            while accepted(&self.totals) < self.settings.lane.batch_records
                && let Some(request) = burst.next(&mut self.requests).await
            {
                self.take_requests(request);
            }

            while let Some(partition) = self.held_back.pop(&self.streams) {
                self.service(partition);
            }
            for partition in std::mem::take(&mut self.touched) {
                self.service(partition);
            }
            self.finish_flushes();
        }
    }

    fn take_events(&mut self, first: StreamEvent) {
        let mut next = Some(first);
        let mut taken = 0;
        while let Some(event) = next {
            match event {
                StreamEvent::Answer { stream, response } => self.take_answer(stream, response),
                StreamEvent::Lost { stream, error, opened } => self.lose_stream(stream, &error, opened),
            }
            taken += 1;
            next = if taken < TURN_MESSAGES_MAX { self.events.try_recv().ok() } else { None };
        }
    }

    fn take_answer(&mut self, stream: StreamId, response: pb::PublishStreamResponse) {
        use pb::publish_stream_response::Outcome;
        let Some((sent, route)) = self.streams.answered(stream, response.sequence) else { return };
        let answer = match response.outcome {
            Some(Outcome::Appended(appended)) => Ok((appended.base_offset, appended.duplicate)),
            Some(Outcome::Error(error)) => Err(ClientError::from_publish_error(error)),
            None => Err(ClientError::new(Cause::Protocol, "an answer without an outcome")),
        };
        let answer = answer.map_err(|error| self.classify_error(&route, error));
        self.status.observe(sent.partition, answer.as_ref().err());
        if let Err(error) = &answer {
            debug!(topic = %self.settings.topic.name, partition = sent.partition, %error, "batch refused");
            self.router.learn(&route, &self.settings.topic, sent.partition, error);
        }
        let slot = &mut self.slots[sent.partition as usize];
        if answer.is_ok() {
            slot.backoff.reset();
        }
        let backoff = &mut slot.backoff;
        let effects =
            slot.lane.answered(Instant::now(), sent.batch, sent.attempt, answer, |error| backoff.after(error));
        if slot.backoff.failures() >= FAILURES_UNTIL_REFRESH {
            self.router.refresh();
        }
        self.touched.insert(sent.partition);
        self.perform(sent.partition, effects);
    }

    /// Makes an error retryable if it only means that the node's map doesn't have the topic yet.
    fn classify_error(&self, route: &Route, error: ClientError) -> ClientError {
        if !self.router.is_metadata_lag(&self.settings.topic, &error) {
            return self.router.classify_refusal(&route.connection, error);
        }
        ClientError::known(Reason::NoLeader, format!("the node doesn't know the topic yet: {}", error.message()))
    }

    fn lose_stream(&mut self, stream: StreamId, error: &ClientError, opened: bool) {
        let Some((route, outstanding)) = self.streams.remove(stream) else { return };
        let error = &self.router.classify_refusal(&route.connection, error.clone());
        debug!(topic = %self.settings.topic.name, connection = ?route.connection, %error, "publish stream ended");
        if error.is_transport() {
            self.router.suspect(&route.connection);
        }
        let now = Instant::now();
        // If the node refused the call before the stream opened, it has appended nothing. The refusal then is the
        // definite answer to each batch.
        let refused = !opened && error.executed() == quorate_types::Executed::No;
        for sent in outstanding {
            self.status.observe(sent.partition, Some(error));
            let slot = &mut self.slots[sent.partition as usize];
            let backoff = &mut slot.backoff;
            let effects = if refused {
                slot.lane.answered(now, sent.batch, sent.attempt, Err(error.clone()), |error| backoff.after(error))
            } else if slot.lane.awaits_answers() {
                slot.lane.disconnected(now, error, backoff.after(error))
            } else {
                slot.lane.disconnected(now, error, std::time::Duration::ZERO)
            };
            self.touched.insert(sent.partition);
            self.perform(sent.partition, effects);
        }
        // Lanes that send over this stream must open a new one even if nothing was outstanding.
        for (partition, slot) in (0u32..).zip(&mut self.slots) {
            if slot.route.as_ref().is_some_and(|(id, _)| *id == stream) {
                slot.route = None;
                self.touched.insert(partition);
            }
        }
    }

    fn touch_busy(&mut self) {
        let busy = (0u32..).zip(&self.slots).filter(|(_, slot)| !slot.lane.is_empty());
        self.touched.extend(busy.map(|(partition, _)| partition));
    }

    fn touch_due(&mut self) {
        let now = Instant::now();
        self.touched.extend(self.timers.iter().take_while(|(at, _)| *at <= now).map(|(_, partition)| *partition));
    }

    /// Polls a lane until it has no more effects, and sets its timer.
    fn service(&mut self, partition: u32) {
        let may_send = loop {
            let now = Instant::now();
            if self.settings.lane.pauses_keys {
                self.advance_gate(partition);
            }
            self.begin_call(partition);
            // Check on every iteration: an abandoned attempt may allow the lane to change its route.
            let may_send = self.find_route(partition, now);
            let Slot { lane, route, .. } = &mut self.slots[partition as usize];
            lane.is_congested = route.as_ref().is_some_and(|(stream, _)| is_congested(&self.streams, *stream));
            let effects = lane.poll(now, may_send);
            if effects.is_empty() {
                break may_send;
            }
            self.perform(partition, effects);
        };
        let slot = &mut self.slots[partition as usize];
        if let Some((stream, _)) = slot.route.as_ref().filter(|_| slot.lane.is_held_back()) {
            self.held_back.push(*stream, partition);
        }
        if slot.lane.is_empty() && slot.sequencer.is_empty() {
            self.status.observe(partition, None);
        }
        let timer = slot.lane.wakeup(may_send);
        if timer != slot.timer {
            if let Some(at) = std::mem::replace(&mut slot.timer, timer) {
                self.timers.remove(&(at, partition));
            }
            self.timers.extend(timer.map(|at| (at, partition)));
        }
    }

    fn begin_call(&mut self, partition: u32) {
        let slot = &mut self.slots[partition as usize];
        if let Some(call) = slot.sequencer.advance(&mut slot.lane) {
            let call =
                call.run(Arc::clone(&self.router), Arc::clone(&self.status), self.settings.topic.clone(), partition);
            self.calls.push(Box::pin(async move { (partition, call.await) }));
        }
    }

    fn end_call(&mut self, partition: u32, outcomes: Vec<(Ticket, Outcome)>) {
        self.slots[partition as usize].sequencer.call_ended(outcomes.len());
        outcomes.into_iter().for_each(|(ticket, outcome)| self.resolve(partition, vec![ticket], &outcome));
        self.touched.insert(partition);
    }

    /// Chooses the lane's stream. Returns false if the lane can't send at the moment.
    fn find_route(&mut self, partition: u32, now: Instant) -> bool {
        let slot = &mut self.slots[partition as usize];
        if slot.lane.is_empty() {
            return false;
        }

        let Some(best) = self.router.partition(&self.settings.topic, partition) else { return false };
        let leader_moved = best.leadership.term > slot.leadership.term && best.leadership.node.is_some();
        slot.leadership = best.leadership;
        if leader_moved {
            slot.lane.resume();
        }

        let same_way = slot
            .route
            .as_ref()
            .is_some_and(|(_, route)| route.mode == best.mode && *route.connection.address == *best.connection.address);
        if same_way {
            return true;
        }
        if slot.lane.awaits_answers() {
            // A batch must not overtake its predecessor, so the route changes only when no batch is in flight. An
            // idempotent lane doesn't wait for a former leader, because the new leader recognises duplicates.
            if !(leader_moved && self.settings.lane.idempotent) {
                return false;
            }
            let moved = ClientError::known(Reason::NotLeader, "another node leads the partition now");
            let effects = slot.lane.disconnected(Instant::now(), &moved, std::time::Duration::ZERO);
            debug_assert!(effects.is_empty(), "an idempotent lane repeats");
        }
        // Don't open a stream during the backoff: a node that refuses it would cause a busy loop.
        if !slot.lane.is_pausing(now) {
            slot.route = Some((self.streams.open(&best), best));
        }
        true
    }

    fn perform(&mut self, partition: u32, effects: Vec<Effect<Ticket>>) {
        for effect in effects {
            match effect {
                Effect::Transmit { batch, attempt } => {
                    self.totals.repeated_batches += u64::from(attempt > 1);
                    self.transmit(partition, batch, attempt);
                }
                Effect::Resolve { tickets, outcome } => self.resolve(partition, tickets, &outcome),
                Effect::AttemptTimedOut => self.handle_timeout(partition),
            }
        }
    }

    fn transmit(&mut self, partition: u32, batch: u64, attempt: u32) {
        let slot = &mut self.slots[partition as usize];
        let id = PartitionId::new(self.settings.topic.id, partition);
        let codec = self.settings.codec;
        let producer = self.settings.producer;
        let encoded = slot.lane.encoded(batch, |stamp, records| encode(id, codec, producer, stamp, records));
        let (Some(encoded), Some((stream, _))) = (encoded, &slot.route) else { return };
        match encoded {
            Ok(bytes) => self.streams.send(*stream, &self.settings.topic, partition, batch, attempt, bytes),
            Err(error) => {
                let effects =
                    slot.lane.answered(Instant::now(), batch, attempt, Err(error), |_| std::time::Duration::ZERO);
                self.perform(partition, effects);
            }
        }
    }

    fn handle_timeout(&mut self, partition: u32) {
        self.router.refresh();
        let slot = &mut self.slots[partition as usize];
        let error = ClientError::new(Cause::ConnectionLost, "the node didn't answer in time");
        let pause = slot.backoff.after(&error);
        let effects = slot.lane.disconnected(Instant::now(), &error, pause);
        self.perform(partition, effects);
    }
}

impl Slot {
    fn new(settings: LaneSettings, router: &Router) -> Self {
        Self {
            lane: Lane::new(settings),
            sequencer: Sequencer::new(),
            gate: KeyGate::new(),
            backoff: Backoff::new(router.retry()),
            route: None,
            leadership: Leadership::default(),
            is_down: false,
            timer: None,
            accepted: 0,
            flush_target: 0,
        }
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
