//! Reads many partitions for one response, within its limits on size.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_consensus::RaftGroup;
use quorate_model::access::{AccessMode, Permission, Resource};
use quorate_model::batch::kafka::commit_marker;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{ClusterMap, NodeId, Offset, PartitionId, Reason};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::batches::{LogView, ReadBatch};
use super::waiting::{Growth, Wake};
use super::zones::{self, ConsumerZone};
use super::{Isolation, LogAdmission, LogRange, NamedLog};
use crate::access::quotas::Meters;
use crate::platform::error::ApiError;
use crate::platform::limits::{DECODED_BYTES_FREE, PEER_CALLS_AT_ONCE, READ_MEMORY_POLL};
use crate::platform::yielding::pace_decompression;
use crate::routing::read_budget::Ahead;
use crate::session::Session;

/// Maximum bytes of records in one response, unless its only batch is larger.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// The limits of one fetch.
#[derive(Clone, Copy, Debug)]
pub struct FetchLimits {
    /// Which records of transactions the fetch returns.
    pub isolation: Isolation,
    /// The fetch waits while it has fewer bytes to return.
    pub bytes_min: usize,
    /// The most bytes of records in the response. A single batch may exceed it.
    pub bytes_max: usize,
    /// How long the fetch waits for `bytes_min`.
    pub wait: Duration,
    /// Whether the client can decompress zstd. If not, the node decompresses such batches for it.
    pub takes_zstd: bool,
    /// Selects the partition that is read first. It should differ between fetches, so that no partition starves.
    pub rotation: usize,
}

/// The result of a fetch for one partition.
#[derive(Debug)]
pub struct FetchedLog {
    /// The log's range when it was read.
    pub range: LogRange,
    /// Whole batches in Kafka's format, in chunks that follow each other.
    pub chunks: Vec<Bytes>,
    /// The follower in the consumer's zone from which the consumer should fetch instead. There are no batches then.
    pub follower: Option<NodeId>,
}

/// The memory that the node has reserved for a response. Keep this value until the response is written.
#[derive(Default)]
pub struct FetchMemory {
    ahead: Option<Ahead>,
    decoded: Option<OwnedSemaphorePermit>,
}

/// One partition of a fetch.
pub(super) struct Cursor {
    log: NamedLog,
    pub(super) group: RaftGroup,
    meters: Meters,
    offset: Offset,
    bytes_max: usize,
    /// The log's range and size when it was last read.
    pub(super) range: LogRange,
    pub(super) log_bytes: u64,
    taken: TakenBatches,
    /// See [`FetchedLog::follower`].
    follower: Option<NodeId>,
    /// The replica's view of its leader at the last check.
    pub(super) leadership: quorate_consensus::Leadership,
}

/// One partition's part of a response.
#[derive(Default)]
struct TakenBatches {
    chunks: Vec<Bytes>,
    bytes: usize,
    messages: u64,
    content_bytes: u64,
}

type Cursors = [Result<Cursor, ApiError>];

/// A response while it is filled.
#[derive(Default)]
struct Response {
    bytes: usize,
    bytes_max: usize,
    /// Whether a batch was left out for `bytes_max`.
    is_full: bool,
    /// Whether a partition has records that didn't fit. The fetch then doesn't wait, because more records wouldn't fit
    /// either.
    has_more: bool,
    memory: FetchMemory,
    /// Whether the node's budget for reads can't cover the response, because slow readers hold that memory. The fetch
    /// then drops the response, and waits for memory.
    lacks_memory: bool,
}

impl Cursor {
    fn view(&self, limits: FetchLimits) -> LogView<'_> {
        LogView { group: &self.group, isolation: limits.isolation, takes_zstd: limits.takes_zstd }
    }

    fn is_within(&self, range: LogRange, map: &ClusterMap) -> bool {
        self.offset >= range.start && (self.offset <= range.end || self.offset <= range.wait_limit(map, &self.log))
    }

    fn has_unread(&self, isolation: Isolation) -> bool {
        self.offset < self.range.readable_end(isolation) && self.follower.is_none()
    }

    async fn read(&self, limits: FetchLimits, bytes_max: usize) -> Result<Vec<ReadBatch>, ApiError> {
        let view = self.view(limits);
        let wanted = view.first_kept(self.offset)..self.range.readable_end(limits.isolation);
        if wanted.is_empty() { Ok(Vec::new()) } else { view.read(wanted, bytes_max, || self.log.label()).await }
    }
}

impl Session {
    /// Reads partitions, each from an offset and up to a number of bytes, and returns a result for each in their order.
    /// A partition's first batch may exceed its limit. Stops waiting when `interrupted` resolves.
    pub async fn fetch_logs(
        &self,
        logs: Vec<(NamedLog, Offset, usize)>,
        limits: FetchLimits,
        rack: &str,
        interrupted: impl Future<Output = ()>,
    ) -> (Vec<Result<FetchedLog, ApiError>>, FetchMemory) {
        let until = Instant::now() + limits.wait;
        let mut map_version = self.cluster.map.current().version;
        let zone = self.consumer_zone(rack);
        let mut admission = LogAdmission { zone, ..LogAdmission::new(self, Some(Resource::Out)) };
        let mut cursors = Vec::with_capacity(logs.len());
        for (log, offset, bytes_max) in logs {
            let admitted = admission.admit(&log, Permission::TopicsRead).await;
            cursors.push(admitted.map(|(group, meters)| {
                let range = LogRange::now(&group);
                let taken = TakenBatches::default();
                let follower = self.follower_for(&group, zone);
                let leadership = group.leadership();
                Cursor { log, group, meters, offset, bytes_max, range, log_bytes: 0, taken, follower, leadership }
            }));
        }

        let mut interrupted = pin!(interrupted);
        let mut may_wait = !limits.wait.is_zero() && !cursors.is_empty();
        may_wait &= cursors.iter().flatten().all(|cursor| cursor.follower.is_none());
        let response = loop {
            self.check_ranges(&mut cursors).await;
            let response = self.fill(&mut cursors, limits).await;
            if response.lacks_memory {
                let bytes = response.bytes;
                drop(response);
                cursors.iter_mut().flatten().for_each(|cursor| cursor.taken = TakenBatches::default());
                if self.await_memory(bytes, until).await {
                    continue;
                }
                break Response::default();
            }

            let missing = limits.bytes_min.min(response.bytes_max).saturating_sub(response.bytes);
            if !may_wait || missing == 0 || response.has_more || cursors.iter().any(Result::is_err) {
                break response;
            }
            // The records are dropped and later read again, so that a waiting fetch holds no memory.
            drop(response);
            cursors.iter_mut().flatten().for_each(|cursor| cursor.taken = TakenBatches::default());
            let growth = Growth { isolation: limits.isolation, bytes: missing as u64 };
            may_wait = self.wait_for_growth(&cursors, growth, until, interrupted.as_mut()).await == Wake::Changed;
            self.check_again(&mut cursors, &mut map_version, zone).await;
        };

        let is_empty = response.bytes == 0;
        (cursors.into_iter().map(|cursor| self.finish(cursor?, is_empty)).collect(), response.memory)
    }

    /// Waits until the node has the memory for a response of this size. Returns `false` if it still lacks it at
    /// `until`.
    async fn await_memory(&self, bytes: usize, until: Instant) -> bool {
        let reads = self.reads();
        loop {
            tokio::time::sleep(READ_MEMORY_POLL).await;
            let fits = reads.ahead(0).covers_whole(bytes);
            if fits || Instant::now() >= until {
                return fits;
            }
        }
    }

    /// Fails the partitions whose leader has changed, or which the caller may no longer read.
    async fn check_again(&self, cursors: &mut Cursors, map_version: &mut u64, zone: ConsumerZone<'_>) {
        let map = self.cluster.map.current();
        let is_new = std::mem::replace(map_version, map.version) != map.version;
        for slot in cursors {
            let Ok(Cursor { log, group, leadership, .. }) = &mut *slot else { continue };
            *leadership = group.leadership();
            let name = log.topic.name.as_str();
            let mut checked = if self.may_serve(group, zone) { Ok(()) } else { Err(ApiError::no_leader(&log.label())) };
            if is_new && map.access.mode == AccessMode::Closed && checked.is_ok() {
                let access = &self.broker.access;
                checked = access.check(&self.caller, &|needs| needs.on(Permission::TopicsRead, name), true).await;
            }
            if is_new && map.tombstones.contains(&group.id()) {
                checked = Err(ApiError::topic_not_found(name));
            }
            if let Err(error) = checked {
                *slot = Err(error);
            }
        }
    }

    /// Updates each cursor's range of the log. Fails a partition whose offset is outside that range even after a read
    /// barrier.
    async fn check_ranges(&self, cursors: &mut Cursors) {
        let mut outside = Vec::new();
        let map = self.cluster.map.current();
        for slot in cursors {
            let Ok(cursor) = &mut *slot else { continue };
            let progress = *cursor.group.progress().borrow();
            cursor.range = LogRange::of(&progress);
            cursor.log_bytes = progress.bytes;
            if !cursor.is_within(cursor.range, &map) {
                outside.push(self.confirm_offset(slot));
            }
        }
        join_all(outside).await;
    }

    async fn confirm_offset(&self, slot: &mut Result<Cursor, ApiError>) {
        let Ok(cursor) = &mut *slot else { return };
        if !cursor.leadership.is_self {
            Box::pin(zones::catch_up(&cursor.group, cursor.offset)).await;
            cursor.range = LogRange::now(&cursor.group);
            if cursor.is_within(cursor.range, &self.cluster.map.current()) {
                return;
            }
        }
        // The barrier fails at a follower, so only a leader makes a consumer reset its position.
        let range = if is_planted(Bug::OutOfRangeWithoutBarrier) {
            Ok(cursor.range)
        } else {
            self.confirmed_range(&cursor.log, &cursor.group).await
        };
        let is_within = |range| cursor.is_within(range, &self.cluster.map.current());
        let check = |range: LogRange| if is_within(range) { Ok(()) } else { range.check(cursor.offset, &cursor.log) };
        match range.and_then(|range| check(range).map(|()| range)) {
            Ok(range) => cursor.range = range,
            Err(error) => *slot = Err(error),
        }
    }

    /// Builds a response from the partitions that have unread records. Partitions whose limits fit into the response
    /// together are read concurrently.
    async fn fill(&self, cursors: &mut Cursors, limits: FetchLimits) -> Response {
        let mut response = Response { bytes_max: limits.bytes_max.clamp(1, RESPONSE_BYTES_MAX), ..Response::default() };
        let has_unread = |slot: &Result<Cursor, _>| slot.as_ref().is_ok_and(|it| it.has_unread(limits.isolation));
        let mut unread: Vec<usize> = (0..cursors.len()).filter(|at| has_unread(&cursors[*at])).collect();
        let Some(first) = limits.rotation.checked_rem(unread.len()) else { return response };
        unread.rotate_left(first);

        // Reserve the response's memory. The node may grant less, which lowers the response's limit.
        let limit_of = |slot: &Result<Cursor, ApiError>| slot.as_ref().map_or(0, |cursor| cursor.bytes_max.max(1));
        let asked = unread.iter().map(|at| limit_of(&cursors[*at])).fold(0, usize::saturating_add);
        let wanted = asked.max(DECODED_BYTES_FREE).min(response.bytes_max);
        let mut ahead = self.reads().ahead(wanted as u64);
        response.bytes_max = usize::try_from(ahead.bytes).unwrap_or(wanted);

        let mut unread = unread.into_iter().peekable();
        while unread.peek().is_some() && !response.is_full && response.bytes < response.bytes_max {
            let mut free = response.bytes_max - response.bytes;
            let mut round = Vec::new();
            while round.len() < PEER_CALLS_AT_ONCE
                && let Some(at) = unread.next_if(|at| round.is_empty() || limit_of(&cursors[*at]) <= free)
            {
                let bytes = limit_of(&cursors[at]).min(free);
                free -= bytes;
                round.push((at, bytes));
            }

            let reads = join_all(round.iter().map(|(at, bytes)| read(&cursors[*at], limits, *bytes))).await;
            for ((at, _), batches) in round.into_iter().zip(reads) {
                let Ok(cursor) = &mut cursors[at] else { continue };
                let taken = match batches {
                    Ok(batches) => self.take(cursor, batches, &mut response, limits).await,
                    Err(error) => Err(self.read_failure(cursor, error).await),
                };
                if let Err(error) = taken {
                    cursors[at] = Err(error);
                }
            }
        }

        response.has_more |= unread.peek().is_some();
        response.lacks_memory = !ahead.covers_whole(response.bytes);
        response.memory.ahead = Some(ahead);
        response
    }

    /// Chooses the client's error for a failed read. Retention or the deletion of the topic may have removed the
    /// records during the read. Only a leader that has confirmed its range reports an offset as out of range.
    async fn read_failure(&self, cursor: &Cursor, error: ApiError) -> ApiError {
        if self.cluster.map.current().tombstones.contains(&cursor.group.id()) {
            return ApiError::topic_not_found(&cursor.log.topic.name);
        }
        if error.reason() != Reason::OffsetOutOfRange {
            return error;
        }
        let range = self.confirmed_range(&cursor.log, &cursor.group).await;
        let checked = range.and_then(|range| range.check(cursor.offset, &cursor.log));
        checked.err().unwrap_or_else(|| ApiError::no_leader(&cursor.log.label()))
    }

    /// Adds a partition's batches to the response while they fit.
    async fn take(
        &self,
        cursor: &mut Cursor,
        batches: Vec<ReadBatch>,
        response: &mut Response,
        limits: FetchLimits,
    ) -> Result<(), ApiError> {
        let taken = &mut cursor.taken;
        let mut next = cursor.offset;
        taken.chunks.reserve(2 * batches.len());

        for read in batches {
            let count = read.count();
            let chunks = taken.chunks.len();
            if count > 0 {
                let fits_response = |bytes| response.bytes == 0 || response.bytes + bytes <= response.bytes_max;
                let fits_partition = |bytes| taken.bytes == 0 || taken.bytes + bytes <= cursor.bytes_max;
                let mut bytes = read.bytes();
                if fits_response(bytes) && fits_partition(bytes) {
                    if read.is_converted() {
                        if bytes > response.bytes_max.max(DECODED_BYTES_FREE) {
                            let memory = self.deadline.limit(self.cluster.reads.decoded(bytes)).await;
                            response.memory.decoded = memory.map_err(|_| ApiError::expired())?;
                        }
                        pace_decompression(read.batch.header()).await;
                    }
                    bytes = read.put(&mut taken.chunks, PartitionId::new(cursor.log.topic.id, cursor.log.index))?;
                }

                // The size before the conversion was an estimate, so the real size is checked again.
                if !fits_response(bytes) || !fits_partition(bytes) {
                    response.is_full |= !fits_response(bytes);
                    taken.chunks.truncate(chunks);
                    break;
                }

                response.bytes += bytes;
                taken.bytes += bytes;
                let header = read.batch.header();
                taken.messages += count;
                taken.content_bytes += u64::from(header.uncompressed_len) * count / u64::from(header.count);
            }
            next = read.offsets.end;
        }

        let end = cursor.range.readable_end(limits.isolation);
        let next = cursor.view(limits).first_kept(next).min(end);
        response.has_more |= next < end;
        // Consumers move past a gap only when they get a batch that ends in it or after it. If there is no such batch
        // yet, they get a commit marker at the gap's last offset.
        if cursor.taken.bytes == 0 && next > cursor.offset && !response.is_full {
            let marker = commit_marker(Offset::new(next.get() - 1), self.now_ms());
            if response.bytes == 0 || response.bytes + marker.len() <= response.bytes_max {
                response.bytes += marker.len();
                cursor.taken.bytes = marker.len();
                cursor.taken.chunks.push(marker);
            }
        }
        Ok(())
    }

    /// Returns a partition's result. Counts its records in the metrics, and charges them to the caller's quota.
    fn finish(&self, cursor: Cursor, is_response_empty: bool) -> Result<FetchedLog, ApiError> {
        let Cursor { log, group, meters, range, taken, follower, offset, .. } = cursor;
        // A follower may have installed a snapshot during the read, and taken the missing copies for a gap.
        group.check_complete(offset).map_err(|error| ApiError::from_read(error, &log.label()))?;
        // A leader that is cut off sees neither new records nor its successor. The client must look for another.
        if is_response_empty && !group.has_working_leader() {
            return Err(ApiError::no_leader(&log.label()));
        }
        if taken.bytes > 0 {
            meters.charge(Resource::Out, taken.bytes);
            self.cluster.metrics.count_out(log.topic.name.as_str(), taken.messages, taken.content_bytes);
        }
        Ok(FetchedLog { range, chunks: taken.chunks, follower })
    }
}

async fn read(slot: &Result<Cursor, ApiError>, limits: FetchLimits, bytes: usize) -> Result<Vec<ReadBatch>, ApiError> {
    match slot {
        Ok(cursor) => cursor.read(limits, bytes).await,
        Err(_) => Ok(Vec::new()),
    }
}
