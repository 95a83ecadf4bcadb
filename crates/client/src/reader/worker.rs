//! [`Worker`]: the one task that owns a reader's cursors and streams.

mod replicas;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::v1 as pb;
use quorate_proto::v1::read_response::Content;
use quorate_types::{PartitionId, Reason, RecordBatch, RetryAdvice};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use self::replicas::REROUTE_INTERVAL;
use super::Chunk;
use super::cursor::{Cursor, Phase, Start};
use super::stream::{ReadStream, StreamEvent};
use super::zone::Zone;
use crate::error::{Cause, ClientError};
use crate::message::ReceivedMessage;
use crate::routing::{
    Assignment, FAILURES_UNTIL_REFRESH, PartitionState, Route, Router, RoutingMode, StreamId, TopicRef, named_partition,
};
use crate::subscriber::received;

/// The capacity of the channel from the streams to the worker. When it is full, HTTP/2's flow control holds back
/// further batches.
const EVENTS_MAX: usize = 8;

/// How long the application may stop consuming before the streams are closed. A node drops the whole connection of a
/// client that doesn't read its responses, including all other calls on it.
const IDLE_CONSUMER: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct WorkerSettings {
    pub(super) topic: TopicRef,
    /// Receives the end offset of each partition.
    pub(super) ends: Arc<Mutex<BTreeMap<u32, u64>>>,
    pub(super) aborted: Option<mpsc::UnboundedSender<(u32, std::ops::Range<u64>)>>,
    /// The start position in partitions that are added later; `None` if those aren't read.
    pub(super) later: Option<Start>,
    pub(super) stop_at_end: bool,
    /// The follower to try first; `None`: read from the leader.
    pub(super) follower: Option<u32>,
    pub(super) zone: Option<Arc<Zone>>,
    /// Dropped once every partition's end is known. Until then nothing is read, because a full buffer would keep the
    /// worker from taking the other answers.
    pub(super) surveying: Option<oneshot::Sender<()>>,
    /// The CEL filter; empty if there is none.
    pub(super) filter: String,
    pub(super) prefetch_bytes: u32,
    pub(super) leader_timeout: Duration,
}

impl WorkerSettings {
    /// The best route to a partition, given its number of consecutive failures.
    fn route(&self, router: &Router, partition: u32, failures: u32) -> Option<Route> {
        match self.follower {
            Some(first) => router.replica(&self.topic, partition, first.wrapping_add(failures)),
            None => router.partition(&self.topic, partition),
        }
    }
}

pub(super) struct Worker {
    settings: WorkerSettings,
    router: Arc<Router>,
    /// How far each partition was read.
    cursors: BTreeMap<u32, Cursor>,
    assignment: Assignment<ReadStream>,
    event_sender: mpsc::Sender<StreamEvent>,
    events: mpsc::Receiver<StreamEvent>,
    output: mpsc::UnboundedSender<Result<Chunk, ClientError>>,
    budget: Arc<Semaphore>,
    /// When a node last sent anything that was asked for.
    heard_at: Instant,
}

/// Returns a partition's cursor and retry state, if this stream serves the partition.
fn served<'a>(
    cursors: &'a mut BTreeMap<u32, Cursor>,
    assignment: &'a mut Assignment<ReadStream>,
    id: StreamId,
    partition: u32,
) -> Option<(&'a mut Cursor, &'a mut PartitionState)> {
    Some((cursors.get_mut(&partition)?, assignment.served_by(id, partition)?))
}

impl Worker {
    pub(super) fn new(
        settings: WorkerSettings,
        router: Arc<Router>,
        cursors: BTreeMap<u32, Cursor>,
        output: mpsc::UnboundedSender<Result<Chunk, ClientError>>,
        budget: Arc<Semaphore>,
    ) -> Self {
        let (event_sender, events) = mpsc::channel(EVENTS_MAX);
        let assignment = Assignment::new(Arc::clone(&router), settings.topic.clone(), cursors.keys().copied());
        let heard_at = Instant::now();
        Self { settings, router, cursors, assignment, event_sender, events, output, budget, heard_at }
    }

    /// Ends when all partitions are read to their end, on an error, or when the reader is dropped.
    pub(super) async fn run(mut self) {
        let mut routes = self.router.watch_routes();
        let _checks = self.settings.zone.clone().map(|zone| AbortOnDropHandle::new(tokio::spawn(zone.supervise())));
        let mut reroutes = tokio::time::interval(REROUTE_INTERVAL);
        reroutes.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while self.cursors.values().any(|cursor| cursor.phase() != Phase::Done) {
            self.assign();
            if let Some(error) = self.timeout_error() {
                let _ = self.output.send(Err(error));
                return;
            }
            let timer = self.next_timer();
            let outcome = tokio::select! {
                () = self.output.closed() => return,
                Some(event) = self.events.recv() => self.take(event).await,
                () = routes.changed() => {
                    self.grow();
                    self.leave_deposed();
                    Ok(())
                }
                () = sleep_until(timer) => Ok(()),
                _ = reroutes.tick(), if self.settings.zone.is_some() => {
                    self.follow_zone();
                    Ok(())
                }
            };
            if let Err(error) = outcome {
                let _ = self.output.send(Err(error));
                return;
            }
        }
    }

    /// Starts reading the topic's new partitions.
    fn grow(&mut self) {
        let Some(start) = self.settings.later else { return };
        let count = self.router.view().partition_count(&self.settings.topic).unwrap_or_default();
        for partition in 0..count {
            self.cursors.entry(partition).or_insert_with(|| Cursor::new(start, false));
            self.assignment.add(partition);
        }
    }

    /// Opens streams for the partitions that have none.
    fn assign(&mut self) {
        let cursors = &self.cursors;
        self.settings.surveying.take_if(|_| cursors.values().all(|cursor| cursor.phase() != Phase::Surveying));
        let settings = &self.settings;
        let last_phase = if settings.surveying.is_some() { Phase::Surveying } else { Phase::Reading };
        let replicas = self.zone_replicas();
        let kind = |partition| {
            let phase = cursors.get(&partition).map(Cursor::phase).filter(|phase| *phase <= last_phase)?;
            Some((phase, replicas.contains_key(&partition)))
        };
        let due = self.assignment.due(kind, |router, partition, failures| {
            replicas.get(&partition).cloned().or_else(|| settings.route(router, partition, failures))
        });
        for (route, (phase, is_in_zone), partitions) in due {
            self.open(route, phase, is_in_zone, &partitions);
        }
    }

    fn open(&mut self, route: Route, phase: Phase, is_in_zone: bool, partitions: &[u32]) {
        let position = |partition: &u32| {
            let start = Some(self.cursors.get(partition)?.position());
            Some(pb::PartitionPosition { partition: *partition, start })
        };
        let positions = partitions.iter().filter_map(position).collect();
        let compacted = |partition: &u32| Some((*partition, self.cursors.get(partition)?.compacted_offset()?));
        let is_local = is_in_zone || self.settings.follower.is_some();
        let request = pb::ReadRequest {
            topic: self.settings.topic.name.to_string(),
            partitions: positions,
            start: None,
            stop_at_end: phase != Phase::Reading || self.settings.stop_at_end,
            report_start: phase == Phase::Locating,
            as_batches: self.settings.filter.is_empty(),
            consistency: if is_local { pb::Consistency::Local } else { pb::Consistency::Leader }.into(),
            filter: self.settings.filter.clone(),
            compacted_offsets: partitions.iter().filter_map(compacted).collect(),
            ..Default::default()
        };
        let events = self.event_sender.clone();
        self.assignment
            .open(route, partitions, |id, route| ReadStream::open(id, route, phase, is_in_zone, request, events));
    }

    async fn take(&mut self, event: StreamEvent) -> Result<(), ClientError> {
        let is_content = matches!(event, StreamEvent::Content(..));
        let (StreamEvent::Content(id, _) | StreamEvent::Ended(id, _)) = event;
        let taken = self.take_event(event).await.or_else(|error| self.leave_replica(id).ok_or(error));
        if is_content {
            // Time spent waiting for the application doesn't count as a node's silence.
            self.heard_at = Instant::now();
        }
        taken
    }

    async fn take_event(&mut self, event: StreamEvent) -> Result<(), ClientError> {
        match event {
            // Ignore events from a stream that was closed.
            StreamEvent::Content(id, _) | StreamEvent::Ended(id, _) if !self.assignment.is_open(id) => Ok(()),

            StreamEvent::Content(id, content) if self.is_locating(id) => self.take_starts(id, &content),
            StreamEvent::Content(id, Content::Started(started)) => {
                for (partition, offset) in started.compacted_offsets {
                    if let Some((cursor, _)) = served(&mut self.cursors, &mut self.assignment, id, partition) {
                        cursor.began_at_compacted(offset);
                    }
                }
                Ok(())
            }

            StreamEvent::Content(id, Content::Batch(batch)) => self.take_batch(id, batch).await,
            StreamEvent::Content(id, Content::Deleted(deleted)) => self.take_deleted(id, &deleted),
            StreamEvent::Content(id, Content::End(end)) => {
                self.take_end(id, &end);
                Ok(())
            }

            StreamEvent::Content(id, Content::Messages(found)) if !self.settings.filter.is_empty() => {
                self.take_found(id, found).await
            }
            StreamEvent::Content(id, Content::LookedThrough(looked)) => {
                let served = served(&mut self.cursors, &mut self.assignment, id, looked.partition);
                if let Some((cursor, state)) = served {
                    cursor.looked_through(looked.next_offset);
                    state.record_success();
                }
                Ok(())
            }
            StreamEvent::Content(id, Content::Messages(_)) => {
                let error =
                    ClientError::new(Cause::Protocol, "the node sent single messages where batches were asked for");
                self.lose(id, &error)
            }

            StreamEvent::Ended(id, error) => {
                let ended = || ClientError::known(Reason::Draining, "the node ended the stream");
                self.lose(id, &error.unwrap_or_else(ended))
            }
        }
    }

    fn is_locating(&self, id: StreamId) -> bool {
        self.assignment.stream(id).is_some_and(|stream| stream.phase == Phase::Locating)
    }

    /// Takes the start offsets from a stream's first response, and closes the stream.
    fn take_starts(&mut self, id: StreamId, first: &Content) -> Result<(), ClientError> {
        let missing = || ClientError::new(Cause::Protocol, "the node didn't report where the last messages begin");
        let Content::Started(started) = first else { return Err(missing()) };
        for partition in self.assignment.partitions_of(id) {
            if let Some(cursor) = self.cursors.get_mut(&partition) {
                cursor.located(*started.next_offsets.get(&partition).ok_or_else(missing)?);
            }
        }
        self.assignment.leave(id);
        Ok(())
    }

    fn take_deleted(&mut self, id: StreamId, deleted: &pb::read_response::Deleted) -> Result<(), ClientError> {
        let served = served(&mut self.cursors, &mut self.assignment, id, deleted.partition);
        let Some((cursor, _)) = served else { return Ok(()) };
        if deleted.compacted_offset > 0
            && let Some(end) = cursor.extend_to(deleted.compacted_offset)
        {
            self.settings.ends.lock().unwrap_or_else(PoisonError::into_inner).insert(deleted.partition, end);
        }
        if let Some(gaps) = self.settings.aborted.as_ref().filter(|_| deleted.aborted) {
            // The caller may have stopped listening.
            let _ = gaps.send((deleted.partition, deleted.base_offset..deleted.end_offset));
        }
        match cursor.skip_deleted(deleted.base_offset..deleted.end_offset) {
            Ok(()) => Ok(()),
            Err(gap) => self.read_again(id, deleted.partition, gap.in_partition(deleted.partition)),
        }
    }

    async fn take_batch(&mut self, id: StreamId, batch: pb::read_response::Batch) -> Result<(), ClientError> {
        let topic = &self.settings.topic;
        if batch.topic_id != topic.id.get() {
            return Err(self.created_again());
        }
        let partition = batch.partition;
        let bytes = batch.batch.len();
        let served = served(&mut self.cursors, &mut self.assignment, id, partition);
        let Some((cursor, state)) = served else { return Ok(()) };
        let accepted = decode(PartitionId::new(topic.id, partition), batch.batch, &batch.publishers)
            .and_then(|records| cursor.accept(batch.base_offset, records).map_err(|gap| gap.in_partition(partition)));
        let records = match accepted {
            Ok(records) => records,
            Err(error) => return self.read_again(id, partition, error),
        };
        state.record_success();
        let message = |(offset, record)| ReceivedMessage::new(&topic.name, topic.id, partition, offset, record);
        let messages = records.into_iter().map(message).collect();
        self.emit_chunk(messages, bytes).await
    }

    /// Passes on a response of a filtered read, which has the matching messages of one partition.
    async fn take_found(&mut self, id: StreamId, found: pb::read_response::Messages) -> Result<(), ClientError> {
        let bytes = found.encoded_len();
        let Some((partition, end)) = found.messages.last().map(|last| (last.partition, last.offset.saturating_add(1)))
        else {
            return Ok(());
        };
        let topic = &self.settings.topic;
        let messages = found.messages.into_iter().map(|message| received(&topic.name, message));
        let mut messages = match messages.collect::<Result<Vec<_>, _>>() {
            Ok(messages) => messages,
            Err(error) => return self.read_again(id, partition, error),
        };
        if messages.iter().any(|message| message.message_id.topic != topic.id) {
            return Err(self.created_again());
        }
        let served = served(&mut self.cursors, &mut self.assignment, id, partition);
        let Some((cursor, state)) = served else { return Ok(()) };
        let due = cursor.looked_through(end);
        state.record_success();
        messages.retain(|message| due.contains(&message.offset));
        self.emit_chunk(messages, bytes).await
    }

    fn created_again(&self) -> ClientError {
        let name = &self.settings.topic.name;
        let message = format!("topic {name:?} was deleted and created again while it was read");
        ClientError::known(Reason::TopicNotFound, message).with_fact("topic", name)
    }

    /// Passes messages to the application, once the prefetch budget has `bytes` available.
    async fn emit_chunk(&mut self, messages: Vec<ReceivedMessage>, bytes: usize) -> Result<(), ClientError> {
        if messages.is_empty() {
            return Ok(());
        }
        let share = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.settings.prefetch_bytes);
        let mut room = pin!(Arc::clone(&self.budget).acquire_many_owned(share));
        let share = loop {
            tokio::select! {
                share = room.as_mut() => break share,
                () = self.output.closed() => return Ok(()),
                () = tokio::time::sleep(IDLE_CONSUMER), if self.assignment.stream_count() > 0 => self.leave_all(),
            }
        };
        if let Ok(share) = share {
            let _ = self.output.send(Ok(Chunk { messages, share }));
        }
        Ok(())
    }

    /// Closes all streams. They are reopened at the cursors once the application consumes again.
    fn leave_all(&mut self) {
        self.assignment.leave_all();
    }

    fn take_end(&mut self, id: StreamId, end: &pb::read_response::EndOfPartition) {
        let phase = self.assignment.stream(id).map(|stream| stream.phase);
        let served = served(&mut self.cursors, &mut self.assignment, id, end.partition);
        let Some((cursor, state)) = served else { return };
        if phase != Some(cursor.phase()) {
            return;
        }
        if cursor.ended(end.end_offset) {
            state.stream = None;
            self.settings.ends.lock().unwrap_or_else(PoisonError::into_inner).insert(end.partition, end.end_offset);
            state.record_success();
        } else if !self.leave_replica(id)
            && let Some(state) = self.assignment.partition(end.partition)
        {
            state.stream = None;
            state.fail(&ClientError::known(Reason::NoLeader, "the node that answered lags behind"));
        }
    }

    /// Handles a stream that ended early. Fails if the error isn't retryable.
    fn lose(&mut self, id: StreamId, error: &ClientError) -> Result<(), ClientError> {
        let Some(route) = self.assignment.route(id) else { return Ok(()) };
        let error = &self.router.classify_refusal(&route.connection, error.clone());
        debug!(topic = %self.settings.topic.name, connection = ?route.connection, %error, "read stream ended");
        self.assignment.learn(id, error);
        if self.leave_replica(id) {
            return Ok(());
        }
        if error.is(Reason::OffsetOutOfRange) {
            let named = named_partition(error);
            let concerned = self.assignment.partitions_of(id).filter(|it| named.is_none_or(|named| named == *it));
            let is_repaired = |partition| self.cursors.get_mut(&partition).is_some_and(Cursor::out_of_range);
            let repaired = concerned.map(is_repaired).filter(|is_repaired| *is_repaired).count();
            if repaired == 0 {
                return Err(error.clone());
            }
        } else if error.advice() == RetryAdvice::Surface
            && !self.router.is_metadata_lag(&self.settings.topic, error)
            && !matches!(error.cause(), Cause::Protocol)
        {
            return Err(error.clone());
        }
        self.assignment.lose(id, error);
        Ok(())
    }

    /// Closes a stream after an invalid response, so that the partition is read again from the same offset, in case the
    /// error was transient. Returns the error if the partition keeps failing.
    fn read_again(&mut self, id: StreamId, partition: u32, error: ClientError) -> Result<(), ClientError> {
        let failures = self.assignment.partition(partition).map_or(0, |state| state.failures());
        if self.leave_replica(id) {
            return Ok(());
        }
        if failures >= FAILURES_UNTIL_REFRESH {
            return Err(error);
        }
        self.assignment.lose(id, &error);
        Ok(())
    }

    /// Closes streams that have a better route now: those to former leaders, and forwarded ones that can go direct.
    /// With `from_follower`, closes streams to leaders once a follower is reachable.
    fn leave_deposed(&mut self) {
        self.assignment.resume();
        self.follow_zone();
        let replicas = self.zone_replicas();
        let settings = &self.settings;
        self.assignment.leave_where(|router, partition, failures, route| {
            if replicas.contains_key(&partition) {
                return false;
            }
            let Some(best) = settings.route(router, partition, failures) else { return false };
            if settings.follower.is_some() {
                let leads = |route: &Route| router.is_leader(&settings.topic, partition, &route.connection.address);
                return leads(route) && !leads(&best);
            }
            best.mode == RoutingMode::Direct
                && (route.mode == RoutingMode::Forwarded || *route.connection.address != *best.connection.address)
        });
    }

    fn timeout_error(&mut self) -> Option<ClientError> {
        if self.silent_until().is_some_and(|at| at <= Instant::now()) {
            return Some(self.silence());
        }
        self.assignment.gave_up(self.settings.leader_timeout)
    }

    /// With `stop_at_end`, the time at which the read fails if no node has sent anything. A leader that has lost its
    /// quorum accepts the request, but can't report the log end.
    fn silent_until(&self) -> Option<Instant> {
        self.settings.stop_at_end.then(|| self.heard_at + self.settings.leader_timeout)
    }

    fn silence(&self) -> ClientError {
        let unread = self.cursors.iter().filter(|(_, cursor)| cursor.phase() != Phase::Done);
        let unread: Vec<String> = unread.map(|(partition, _)| partition.to_string()).collect();
        let name = &self.settings.topic.name;
        let leader_timeout = self.settings.leader_timeout;
        let why = self.assignment.failure().map_or_else(String::new, |error| format!(": {error}"));
        let message =
            format!("topic {name:?}: no answer about partitions {} within {leader_timeout:?}{why}", unread.join(", "));
        let is_in_tier = self.assignment.failure().is_some_and(|error| error.is(Reason::TierUnavailable));
        ClientError::known(if is_in_tier { Reason::TierUnavailable } else { Reason::NoLeader }, message)
    }

    fn next_timer(&self) -> Option<Instant> {
        self.assignment.next_timer(self.settings.leader_timeout).into_iter().chain(self.silent_until()).min()
    }
}

fn decode(partition: PartitionId, bytes: Bytes, publishers: &[u8]) -> Result<Vec<quorate_types::Record>, ClientError> {
    let records = RecordBatch::decode(bytes, partition).and_then(|batch| batch.with_publishers(publishers)?.records());
    records.map_err(|error| {
        ClientError::known(error.reason(), format!("a batch of partition {} can't be read: {error}", partition.index))
    })
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
