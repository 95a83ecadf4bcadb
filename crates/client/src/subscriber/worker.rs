//! [`Worker`]: the task that owns a subscriber's streams and tracks its in-flight deliveries.

mod commands;
mod endings;
mod hung_keys;
mod kept;
mod leases;
mod overdue;
mod pause;
mod recalls;
mod runout;
mod settlements;
mod sizing;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::subscribe_request::Open;
use quorate_proto::v1::subscribe_response::Response;
use quorate_types::Reason;
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use self::leases::LeaseCheck;
use super::Delivery;
use super::ack_ids::DeliveryId;
use super::arrival::Arrival;
use super::batch::Batches;
use super::in_flight::{DeliveryNumber, InFlightDelivery, SubscriberCommand};
use super::pace::{Pace, WINDOW_MAX};
use super::prefetch::SubscriberControl;
use super::running::Running;
use super::stream::{StreamEvent, SubscribeStream};
use crate::error::{Cause, ClientError};
use crate::outage::{OUTAGE_AFTER, OutageLog};
use crate::routing::{Assignment, PartitionState, Router, StreamId, TopicRef};

/// Capacity of the channel from the streams to the worker.
const EVENTS_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct WorkerSettings {
    pub(super) subscription: String,
    pub(super) consumer_name: String,
    pub(super) topic: TopicRef,
    pub(super) partitions: u32,
    pub(super) ack_deadline: Duration,
    /// `None`: the window follows the application's speed.
    pub(super) outstanding_messages: Option<u32>,
    pub(super) outstanding_bytes: u64,
    pub(super) extend_for: Duration,
    /// Whether `extend_for` comes from `handler_timeout`, so that a handler is cancelled when that time has passed.
    pub(super) cancels_handlers: bool,
    pub(super) leader_timeout: Duration,
}

pub(super) struct Worker {
    settings: WorkerSettings,
    router: Arc<Router>,
    assignment: Assignment<SubscribeStream>,
    event_sender: mpsc::Sender<StreamEvent>,
    events: mpsc::Receiver<StreamEvent>,
    output: mpsc::UnboundedSender<Result<Delivery, ClientError>>,
    in_flight: FxHashMap<DeliveryNumber, InFlightDelivery>,
    by_ack_id: FxHashMap<DeliveryId, DeliveryNumber>,
    batches: Batches,
    next_number: DeliveryNumber,
    /// Follows the last released delivery. A revoked one leaves the application's queue without being taken.
    released_upto: DeliveryNumber,
    /// The handle that each delivery gets. It also tracks which deliveries the application has taken.
    control: SubscriberControl,
    paused: bool,
    /// Whether hung handlers hold all slots, which pauses the subscriber too.
    is_stalled: bool,
    running: Arc<Running>,
    /// For each partition, the offset that follows the highest offset delivered so far.
    delivered_ends: Vec<u64>,
    lease_check: LeaseCheck,
    /// Until then, deliveries may be as old as the last freeze of this process; see `runout`.
    draining_until: Option<Instant>,
    pace: Pace,
    /// Until then the worker lets commands accumulate; see `Worker::collects_acks`.
    collecting_until: Option<Instant>,
    outage_log: OutageLog,
    /// The delivery that a `CatchUp` command waits for, and the channel to signal once it is no longer in flight.
    awaited: Option<(DeliveryNumber, oneshot::Sender<()>)>,
    closing: Option<oneshot::Sender<Result<(), ClientError>>>,
    /// Tasks that a close waits for: the streams, and acknowledgements rerouted because their stream is gone.
    tasks: TaskTracker,
    /// The first failure of an acknowledgement whose outcome the application didn't await. `close` reports it.
    unconfirmed: Arc<OnceLock<ClientError>>,
    /// The queue of unary calls for leases that have outlasted their stream; see `kept`. `None` until the first such
    /// call.
    kept_requests: Option<mpsc::UnboundedSender<kept::KeptRequest>>,
}

impl Worker {
    pub(super) fn new(
        settings: WorkerSettings,
        router: Arc<Router>,
        output: mpsc::UnboundedSender<Result<Delivery, ClientError>>,
        control: SubscriberControl,
        running: Arc<Running>,
    ) -> Self {
        let (event_sender, events) = mpsc::channel(EVENTS_MAX);
        let assignment = Assignment::new(Arc::clone(&router), settings.topic.clone(), 0..settings.partitions);
        Self {
            settings,
            router,
            assignment,
            event_sender,
            events,
            output,
            in_flight: FxHashMap::default(),
            by_ack_id: FxHashMap::default(),
            batches: Batches::default(),
            next_number: DeliveryNumber::default(),
            released_upto: DeliveryNumber::default(),
            control,
            paused: false,
            is_stalled: false,
            running,
            delivered_ends: Vec::new(),
            lease_check: LeaseCheck::new(Instant::now()),
            draining_until: None,
            pace: Pace::default(),
            collecting_until: None,
            outage_log: OutageLog::default(),
            awaited: None,
            closing: None,
            tasks: TaskTracker::new(),
            unconfirmed: Arc::default(),
            kept_requests: None,
        }
    }

    /// Runs until an error, until the subscriber is dropped, or until it is closed and nothing is in flight.
    pub(super) async fn run(mut self, mut commands: mpsc::UnboundedReceiver<SubscriberCommand>) {
        let mut routes = self.router.watch_routes();
        loop {
            if let Some(closed) = self.closing.take_if(|_| self.in_flight.is_empty()) {
                self.finish_close(closed).await;
                return;
            }

            if let Some((_, done)) = self.awaited.take_if(|(number, _)| !self.in_flight.contains_key(number)) {
                let _ = done.send(());
            }

            self.assign();
            if self.collecting_until.is_none() {
                self.flush_streams();
            }
            if let Some(error) = self.timeout_error() {
                let _ = self.output.send(Err(error));
                return;
            }

            let timer = self.next_timer();
            let outcome = tokio::select! {
                () = self.output.closed(), if self.closing.is_none() => {
                    if self.was_dropped(&mut commands) {
                        return;
                    }
                    Ok(())
                }
                Some(command) = commands.recv(), if self.collecting_until.is_none() => {
                    self.handle_burst(command, &mut commands).await;
                    Ok(())
                }
                Some(event) = self.events.recv() => self.take(event),
                () = routes.changed() => {
                    self.apply_route_changes();
                    Ok(())
                }
                () = tokio::time::sleep_until(timer) => {
                    self.end_collecting(&mut commands);
                    self.check_leases();
                    Ok(())
                }
            };
            if let Err(error) = outcome {
                let _ = self.output.send(Err(error));
                return;
            }
        }
    }

    /// Executes the last commands of a subscriber that takes no more deliveries. Returns true if `close` isn't among
    /// them, so that the streams must end, which has their messages redelivered.
    fn was_dropped(&mut self, commands: &mut mpsc::UnboundedReceiver<SubscriberCommand>) -> bool {
        while let Ok(command) = commands.try_recv() {
            self.handle_command(command);
        }
        if self.closing.is_none() {
            // Report the taken deliveries first, so that they count as attempts.
            self.flush_streams();
        }
        self.closing.is_none()
    }

    /// Ends the worker, waits for its streams and acknowledgements, and reports to `closed` whether one of the
    /// acknowledgements has failed.
    async fn finish_close(self, closed: oneshot::Sender<Result<(), ClientError>>) {
        let tasks = self.tasks.clone();
        let unconfirmed = Arc::clone(&self.unconfirmed);
        // Dropping the worker closes the streams, which lets their tasks end.
        drop(self);
        tasks.close();
        tasks.wait().await;
        let _ = closed.send(unconfirmed.get().cloned().map_or(Ok(()), Err));
    }

    /// Ends the backoff of the partitions, because they may have a better route now, and adds the topic's new ones.
    fn apply_route_changes(&mut self) {
        self.assignment.resume();
        // The topic may have got more partitions.
        let count = self.router.view().partition_count(&self.settings.topic).unwrap_or_default();
        (0..count).for_each(|partition| self.assignment.add(partition));
    }

    /// Opens streams for the partitions that have none. A partition on a forwarded stream stays there, because closing
    /// that stream would redeliver all its in-flight messages.
    fn assign(&mut self) {
        if !self.is_fetching() {
            return;
        }
        let topic = &self.settings.topic;
        let due = self.assignment.due(|_| Some(()), |router, partition, _| router.partition(topic, partition));
        let streams = self.assignment.stream_count() + due.len();
        for (route, (), partitions) in due {
            let credit = pb::Credit {
                taken: 0,
                messages: self.credit_per_stream(streams, self.control.prefetch.done_upto()),
                bytes: (self.settings.outstanding_bytes / streams as u64).max(1),
                ends: false,
            };
            let subscription = self.settings.subscription.clone();
            let open = Open {
                subscription,
                partitions: partitions.clone(),
                credit: Some(credit),
                has_store: true,
                ranges: true,
                partition_errors: true,
                keeps_leases: true,
                recalls: true,
                ordered_ranges: true,
                consumer_name: self.settings.consumer_name.clone(),
            };
            let events = self.event_sender.clone();
            let stream = |id, route| SubscribeStream::open(id, route, open, events, &self.tasks);
            self.assignment.open(route, &partitions, stream);
        }
    }

    fn take(&mut self, event: StreamEvent) -> Result<(), ClientError> {
        match event {
            StreamEvent::Response(id, Response::DeliveryRanges(pb::DeliveryRanges { ranges })) => {
                self.receive(id, ranges)
            }
            StreamEvent::Response(_, Response::SettlementRanges(pb::SettlementRanges { ranges })) => {
                ranges
                    .into_iter()
                    .for_each(|range| self.settled_range(range.first.unwrap_or_default(), range.following));
                Ok(())
            }
            StreamEvent::Response(_, Response::Deliveries(_) | Response::Settlements(_)) => {
                Err(ClientError::new(Cause::Protocol, "the node sent single deliveries where ranges were asked for"))
            }

            StreamEvent::Response(id, Response::Ended(ended)) => {
                self.lose_partition(id, ended);
                Ok(())
            }
            StreamEvent::Response(_, Response::Recall(pb::Recall { ack_ids })) => {
                self.return_recalled(ack_ids);
                Ok(())
            }
            StreamEvent::Ended(id, error) => {
                let ended = || ClientError::known(Reason::Draining, "the node ended the stream");
                self.lose(id, &error.unwrap_or_else(ended))
            }
        }
    }

    /// Passes deliveries to the application, or returns them to the broker if the subscriber is paused.
    fn receive(&mut self, stream: StreamId, ranges: Vec<pb::DeliveryRange>) -> Result<(), ClientError> {
        let topic = Arc::clone(&self.settings.topic.name);
        let now = Instant::now();
        let lease_end = self.lease_arrivals(now);
        let mut unwanted = Vec::new();
        for range in ranges {
            Arrival::unpack(&topic, range, |arrival| {
                if self.wants(&arrival) {
                    self.deliver(stream, arrival, now, lease_end)
                } else {
                    unwanted.push(arrival)
                }
            })?;
        }
        if self.is_paused() {
            self.return_arrivals(stream, &unwanted);
        }
        Ok(())
    }

    /// Records a delivery as in flight, and passes it to the application or to the handler that already has its
    /// message.
    fn deliver(&mut self, stream: StreamId, arrival: Arrival, now: Instant, lease_end: Instant) {
        let Arrival { message, ack_id, attempt, attempts_left, run_alone, last_error, order } = arrival;
        if !self.assignment.is_open(stream) {
            return;
        }

        let state = self.assignment.partition(message.partition);
        let is_assigned = state.is_some();
        let is_late = state.as_ref().is_some_and(|state| state.stream != Some(stream));
        state.into_iter().for_each(PartitionState::record_success);
        let may_be_running = is_assigned && self.may_be_repeated(message.partition, message.offset);

        let number = self.next_number;
        self.next_number = number.next();
        let Some(from) = self.assignment.stream_mut(stream) else { return };
        let bytes = message.data.len() as u64;
        from.arrived(number, bytes);
        let stream_open = Arc::clone(&from.stream_open);

        let batch = self.batches.of(number, message.partition, &message.ordering_key, order);
        let entry = InFlightDelivery::new(ack_id.clone(), stream, message.partition, bytes, batch.clone(), now);
        let mut entry = InFlightDelivery { lease_end, attempts_left, ..entry };
        if is_late {
            // The partition has moved to another stream, whose leader will redeliver the message.
            entry.revoke(number, &self.control.prefetch);
        }
        self.in_flight.insert(number, entry);
        self.pace.arrived(now);
        let generation = ack_id.generation();
        self.by_ack_id.insert(ack_id, number);

        self.note_sign_of_crash(number, run_alone);
        let delivery = Delivery {
            message,
            attempt,
            attempts_left,
            last_error,
            run_alone,
            number,
            batch,
            stream_open,
            control: Some(self.control.clone()),
            generation,
            run: None,
        };

        // A running handler can adopt only the first message of an ordering key's batch. A later message must be
        // handled again, after the earlier ones.
        self.pass_on(delivery, may_be_running && order != pb::KeyOrder::Next && !is_late);
    }

    fn pass_on(&self, delivery: Delivery, may_be_adopted: bool) {
        let delivery = if may_be_adopted { self.running.offer(delivery) } else { Some(delivery) };
        if let Some(delivery) = delivery
            && let Err(unwanted) = self.output.send(Ok(delivery))
            && let Ok(delivery) = unwanted.0
        {
            delivery.release();
        }
    }

    /// If an earlier attempt of a delivery may have ended in a crash, marks the following deliveries as suspect.
    fn note_sign_of_crash(&self, number: DeliveryNumber, run_alone: bool) {
        if run_alone {
            // The message that caused the crash is among those that the crashed process had prefetched.
            let until = number.0 + u64::from(self.settings.outstanding_messages.unwrap_or(WINDOW_MAX));
            self.running.suspect_until.store(until, Ordering::Relaxed);
        }
    }

    /// Records that the message at `offset` was delivered. Returns false if this is certainly its first delivery to
    /// this subscriber, so that the caller needn't search for a running handler of the message.
    fn may_be_repeated(&mut self, partition: u32, offset: u64) -> bool {
        let index = partition as usize;
        if index >= self.delivered_ends.len() {
            self.delivered_ends.resize(index + 1, 0);
        }
        let end = &mut self.delivered_ends[index];
        offset < std::mem::replace(end, offset.saturating_add(1).max(*end))
    }

    fn flush_streams(&mut self) {
        let done = self.control.prefetch.done_upto();
        let is_fetching = self.is_fetching();
        self.resize_windows(done);
        self.assignment.streams_mut().for_each(|stream| stream.flush(done, is_fetching));
    }

    /// Logs an outage, and returns its error once it has lasted for the timeout.
    fn timeout_error(&mut self) -> Option<ClientError> {
        if self.is_paused() {
            return None;
        }
        let error = self.assignment.gave_up(self.settings.leader_timeout.min(OUTAGE_AFTER))?;
        self.outage_log.warn(&self.settings.subscription, &error);
        self.assignment.gave_up(self.settings.leader_timeout)
    }

    fn next_timer(&self) -> Instant {
        // A paused or closing subscriber opens no streams, so it ignores the partitions' timers.
        let next = self.is_fetching().then(|| self.assignment.next_timer(self.settings.leader_timeout)).flatten();
        next.into_iter().chain(self.collecting_until).fold(self.next_lease_check(), Instant::min)
    }
}
