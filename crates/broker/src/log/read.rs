//! Reads the committed batches of one partition as a stream, from this node's replica or from another node's.
//!
//! For these reads, the log ends at its stable offset, where the first open Kafka transaction begins. The records of
//! aborted Kafka transactions count as deleted.

pub(crate) mod filtering;
pub(crate) mod offsets;
mod opening;
mod read_ahead;
pub(crate) mod sample;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use quorate_consensus::{Leadership, Progress, RaftGroup};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{ClusterMap, NodeId, Offset, PartitionMachine, Reason, RecordBatch};
use quorate_proto::internal::{self, fetch_response, fetch_start};
use quorate_storage::StoredBatch;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::read_ahead::Received;
use crate::net::framing::{Decoded, for_decoding};
use crate::platform::error::ApiError;
use crate::platform::limits::READ_QUORUM_AGE_MAX;
use crate::routing::batch_parts::corrupt;
use crate::routing::leaders::known;
use crate::routing::peers::PeerClient;
use crate::routing::read_budget::{Ahead, ReaderSlot, Reads};

pub(crate) use self::read_ahead::bytes_to_announce;

/// Where in a partition to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// At an offset within the log, its end included.
    Offset(Offset),
    /// At the first record whose time isn't earlier, in milliseconds since the epoch.
    Time(u64),
    /// At the oldest record kept.
    Earliest,
    /// After the newest record.
    Latest,
    /// This many records before the end, or at the start of a shorter log.
    Last(u64),
}

/// Which replica may serve a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// The leader. The read includes everything that was acknowledged before the call.
    Leader,
    /// Any replica. The read includes what that replica knows to be committed, which may be less.
    Local,
}

/// Whether a fetch fails if compaction has removed a tombstone that its client needs. The offsets say how far the log
/// was compacted when the client began: it has got no value that an earlier tombstone has deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TombstoneCheck {
    /// The client keeps no state by key.
    Off,
    /// A reader that begins with this fetch.
    NewReader,
    ResumedReader(Offset),
    /// A watch, which also fails at a position that a restore has skipped.
    Watch(Offset),
}

/// What to fetch, and how.
#[derive(Clone)]
pub(crate) struct FetchOptions {
    pub(crate) start: Start,
    pub(crate) consistency: Consistency,
    /// End after what was committed at the beginning, instead of waiting for more.
    pub(crate) stop_at_end: bool,
    /// Read beyond the stable offset. Only for the broker's own work: the records may yet be aborted.
    pub(crate) uncommitted: bool,
    pub(crate) tombstones: TombstoneCheck,
    /// Bytes read from the log at a time.
    pub(crate) bytes_max: u64,
    /// The node's read limits.
    pub(crate) reads: Reads,
    /// Ends the stream when the topic is deleted.
    pub(crate) map: watch::Receiver<Arc<ClusterMap>>,
    /// Ends the stream when the node shuts down.
    pub(crate) draining: CancellationToken,
}

impl FetchOptions {
    /// Where the log ends for this fetch.
    fn end(&self, progress: &Progress) -> Offset {
        if self.uncommitted { progress.end } else { progress.stable }
    }
}

/// A partition's batches from `start` on. The first one may begin before it.
pub(crate) struct Fetch {
    pub(crate) start: Offset,
    /// The offset up to which the partition's log was compacted when the fetch began.
    pub(crate) compacted: Offset,
    pub(crate) content: BoxStream<'static, Result<Fetched, ApiError>>,
}

/// An item of a fetch.
#[derive(Clone, Debug)]
pub(crate) enum Fetched {
    Batch(StoredBatch),
    /// The records at these offsets were deleted. If compaction may have removed some of them, the second field is the
    /// offset up to which the log is compacted, and otherwise 0. The third field is true if all of them belong to
    /// aborted transactions.
    Deleted(Range<Offset>, Offset, bool),
    /// With `stop_at_end`: everything before this offset has been delivered. Nothing follows.
    End(Offset),
}

fn gap(offsets: Range<Offset>) -> Fetched {
    Fetched::Deleted(offsets, Offset::ZERO, false)
}

/// Reads from the local replica. With [`Consistency::Leader`], a read barrier first establishes the end of the log.
/// Committed records stay readable after a leader change, but a reader that waits for more is redirected.
pub(crate) async fn local(group: RaftGroup, what: String, options: FetchOptions) -> Result<Fetch, ApiError> {
    let permit = options.reads.enter()?;
    let believed = is_planted(Bug::StaleLeaderReads) && group.leadership().is_self;
    if options.consistency == Consistency::Leader && !believed {
        // Fail fast: the read barrier would outlast the caller's deadline.
        if !group.has_working_leader() {
            return Err(ApiError::no_leader(&what));
        }
        group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &what))?;
    }

    let progress = group.progress();
    let leadership = group.watch_leadership();
    let now = *progress.borrow();
    let start = resolve(&group, &now, &what, &options).await?;
    group
        .check_complete(if let Start::Last(_) = options.start { now.log_start } else { start })
        .map_err(|error| ApiError::from_read(error, &what))?;

    let stop = options.stop_at_end.then_some(options.end(&now).max(start.min(now.end)));
    let seen_compacted = match options.tombstones {
        TombstoneCheck::Off => None,
        TombstoneCheck::NewReader => Some(now.compacted_offset),
        TombstoneCheck::ResumedReader(seen) | TombstoneCheck::Watch(seen) => Some(seen),
    };
    let tail = LogTail {
        group,
        what,
        progress,
        leadership,
        next: start,
        stop,
        seen_compacted,
        ready: VecDeque::new(),
        left: VecDeque::new(),
        ahead: None,
        needed_bytes: 0,
        message_bytes: None,
        options,
        ended: false,
        _permit: permit,
    };
    let content = stream::unfold(tail, |mut tail| async move {
        let item = tail.next().await?;
        Some((item, tail))
    });
    Ok(Fetch { start, compacted: now.compacted_offset, content: content.boxed() })
}

/// Reads from the replica on another node.
pub(crate) async fn remote(
    node: NodeId,
    mut client: PeerClient,
    request: internal::FetchRequest,
    reads: &Reads,
) -> Result<Fetch, ApiError> {
    let permit = reads.enter()?;
    let broken = move |status: tonic::Status| ApiError::from_peer(node, &status);
    let mut responses = Decoded::new(client.fetch(for_decoding(request)).await.map_err(broken)?);
    let first = responses.next().await.transpose().map_err(broken)?.unwrap_or_default();
    let Some(fetch_response::Content::StartOffset(start)) = first.content else {
        return Err(ApiError::internal(format!("node {node} didn't say where its fetch starts")));
    };
    let content = responses.map(move |response| {
        let _held = &permit;
        let item = match response.map_err(broken)?.content {
            Some(fetch_response::Content::Batch(received)) => Fetched::Batch(stored(received)?),
            Some(fetch_response::Content::Deleted(deleted)) => {
                let range = Offset::new(deleted.base_offset)..Offset::new(deleted.end_offset);
                Fetched::Deleted(range, Offset::new(deleted.compacted_offset), deleted.aborted)
            }
            Some(fetch_response::Content::EndOffset(end)) => Fetched::End(Offset::new(end)),
            Some(fetch_response::Content::AnnouncedBytes(bytes)) => {
                return Ok(Received::Announcement(usize::try_from(bytes).unwrap_or(usize::MAX)));
            }
            _ => return Err(ApiError::internal(format!("node {node} sent a response out of turn"))),
        };
        Ok(Received::Item(item))
    });
    let content = read_ahead::counted(content.boxed(), reads.clone());
    Ok(Fetch { start: Offset::new(start), compacted: Offset::new(first.compacted_offset), content })
}

/// Resolves the requested start to an offset, and checks it against the log's range.
async fn resolve(group: &RaftGroup, now: &Progress, what: &str, options: &FetchOptions) -> Result<Offset, ApiError> {
    let end = options.end(now);
    let is_watch = matches!(options.tombstones, TombstoneCheck::Watch(_));
    match options.start {
        Start::Earliest => Ok(now.log_start),
        Start::Latest => Ok(end),
        Start::Last(count) => Ok(group.start_of_last(now.log_start..end, count)),
        Start::Time(ms) => {
            let found = group.offset_for_time(ms).await.map_err(|error| ApiError::from_read(error, what))?;
            Ok(found.clamp(now.log_start, end))
        }
        // A restore skips the offsets of the records that it has lost. A watch that resumes within that gap has seen
        // changes that no longer exist.
        Start::Offset(offset) if is_watch && is_in_gap(group, now, offset) => Err(ApiError::other_history(what)),
        // An offset between the log's end and the next append's offset comes from a reader that was ahead of a restored
        // log. That reader waits for the next record.
        Start::Offset(offset) if (now.log_start..=now.append_offset).contains(&offset) => Ok(offset),
        // This replica may lag behind the one that the reader used before, so the record will arrive.
        Start::Offset(offset) if offset > now.end && options.consistency == Consistency::Local => Ok(offset),
        Start::Offset(offset) => Err(ApiError::out_of_range(what, offset, now.log_start, now.end)),
    }
}

/// Whether the offsets on both sides of a position were skipped by a restore or a promotion.
fn is_in_gap(group: &RaftGroup, now: &Progress, offset: Offset) -> bool {
    let gap = group.look(|machine| machine.next_gap(offset)).flatten();
    (now.end < offset && offset < now.append_offset) || gap.is_some_and(|gap| gap.start < offset)
}

/// A cursor over the log of the local replica.
struct LogTail {
    group: RaftGroup,
    /// The partition's name, for error messages.
    what: String,
    progress: watch::Receiver<Progress>,
    leadership: watch::Receiver<Leadership>,
    /// The next offset to deliver.
    next: Offset,
    /// The offset at which the fetch ends; `None` if it waits for new records.
    stop: Option<Offset>,
    /// The client needs the tombstones from this offset on; `None` if it needs none.
    seen_compacted: Option<Offset>,
    /// The batches that have been read from the log, and not delivered yet.
    ready: VecDeque<StoredBatch>,
    /// Undelivered parts of a batch that was split around deleted messages.
    left: VecDeque<Fetched>,
    /// The memory that is reserved for `ready`. A stream also needs a permit, because only a few of its partitions may
    /// hold a reservation at a time.
    ahead: Option<(Ahead, Option<OwnedSemaphorePermit>)>,
    /// The memory that a stream's last read has needed.
    needed_bytes: usize,
    /// Set while the next message alone is too large for the free memory: the memory that it needs.
    message_bytes: Option<usize>,
    options: FetchOptions,
    ended: bool,
    _permit: ReaderSlot,
}

impl LogTail {
    /// The next item; `None` after the last one or an error.
    async fn next(&mut self) -> Option<Result<Fetched, ApiError>> {
        if self.ended {
            return None;
        }
        let item = self.advance().await.and_then(|item| self.check_compaction(item));
        self.ended = !matches!(item, Ok(Fetched::Batch(_) | Fetched::Deleted(..)));
        Some(item)
    }

    /// Handles a range of deleted records that compaction may have removed. The record that has replaced one of them
    /// may lie beyond `stop`, so the fetch is extended to the end of the compacted log. Fails if the range may have
    /// held a tombstone, which was the reader's only sign that a key was deleted.
    fn check_compaction(&mut self, item: Fetched) -> Result<Fetched, ApiError> {
        let Fetched::Deleted(gap, ..) = &item else { return Ok(item) };
        let is_aborted = self.group.without_aborted(vec![gap.clone()]).is_empty();
        if !self.group.has_blocks() {
            return Ok(Fetched::Deleted(gap.clone(), Offset::ZERO, is_aborted));
        }
        // Ask the state machine, because `progress` is updated only after reads have switched to the compacted log.
        let looked = self.group.look(|it| (it.rewrites().compacted_offset(), it.rewrites().tombstone_floor()));
        let (compacted, floor) = looked.unwrap_or_default();
        let compacted = if gap.start < compacted && !is_planted(Bug::ReadEndFixed) { compacted } else { Offset::ZERO };
        self.stop = self.stop.map(|stop| stop.max(compacted));
        let has_missed = self.seen_compacted.is_some_and(|seen| seen.max(gap.start) < floor);
        if has_missed && !is_planted(Bug::FloorUnchecked) {
            return Err(ApiError::compacted_past(&self.what, gap.start, floor));
        }
        Ok(Fetched::Deleted(gap.clone(), compacted, is_aborted))
    }

    async fn advance(&mut self) -> Result<Fetched, ApiError> {
        loop {
            if let Some(part) = self.left.pop_front() {
                return Ok(part);
            }
            if let Some(stop) = self.stop.filter(|stop| self.next >= *stop) {
                return Ok(Fetched::End(stop));
            }
            if self.options.draining.is_cancelled() {
                return Err(ApiError::draining());
            }

            if let Some(after_gap) = self.ready.front().map(|it| it.base_offset).filter(|base| *base > self.next) {
                self.check_retained()?;
                return Ok(gap(std::mem::replace(&mut self.next, after_gap)..after_gap));
            }
            if let Some(batch) = self.ready.pop_front() {
                let end = end_of(&batch)?;
                let whole = batch.base_offset..end;
                let kept = self.group.kept(whole.clone());
                if kept != [whole] {
                    // Before the log start, committed records can no longer be distinguished from aborted ones.
                    self.check_retained()?;
                    self.left = self.parts(&batch, self.next..end, kept)?.into();
                }
                self.next = end;
                if self.left.is_empty() {
                    return Ok(Fetched::Batch(batch));
                }
                continue;
            }

            self.ahead = None;
            self.wait_for_records().await?;
            let next = self.next;
            let end = self.options.end(&self.progress.borrow());
            self.next = self.group.first_kept(next).min(end).max(next);
            if self.next > next {
                return Ok(gap(next..self.next));
            }
            self.read_ahead().await?;
        }
    }

    /// Splits the range `whole` of a batch into new batches of surviving records, and ranges of deleted ones.
    fn parts(
        &self,
        stored: &StoredBatch,
        whole: Range<Offset>,
        kept: Vec<Range<Offset>>,
    ) -> Result<Vec<Fetched>, ApiError> {
        let kept: Vec<Range<Offset>> = kept
            .into_iter()
            .map(|range| range.start.max(whole.start)..range.end)
            .filter(|range| !range.is_empty())
            .collect();
        if kept.is_empty() {
            return Ok(vec![gap(whole)]);
        }
        let partition = self.group.look(PartitionMachine::partition).ok_or_else(ApiError::unexpected_reply)?;
        let mut parts = Vec::new();
        let mut from = whole.start;
        for part in crate::routing::batch_parts::slices(stored, partition, &kept)? {
            if from < part.base_offset {
                parts.push(gap(from..part.base_offset));
            }
            from = part.end_offset();
            parts.push(Fetched::Batch(part));
        }
        if from < whole.end {
            parts.push(gap(from..whole.end));
        }
        Ok(parts)
    }

    /// Returns once there is something to read at `next`.
    async fn wait_for_records(&mut self) -> Result<(), ApiError> {
        let draining = self.options.draining.clone();
        loop {
            let now = *self.progress.borrow_and_update();
            self.check_retained()?;
            if self.next < self.options.end(&now) {
                return Ok(());
            }
            let leads = self.options.consistency == Consistency::Leader;
            if leads {
                self.still_leading()?;
            }
            tokio::select! {
                biased;
                changed = self.progress.changed() => changed.map_err(|_| ApiError::no_leader(&self.what))?,
                _ = self.options.map.changed() => self.check_not_deleted()?,
                () = draining.cancelled() => return Err(ApiError::draining()),
                changed = self.leadership.changed(), if leads => changed.map_err(|_| ApiError::no_leader(&self.what))?,
                () = sleep(READ_QUORUM_AGE_MAX), if leads => self.still_confirmed().await?,
            }
        }
    }

    /// Fails if retention has removed the next offset, or a snapshot has replaced the replica's log there.
    fn check_retained(&self) -> Result<(), ApiError> {
        let now = *self.progress.borrow();
        if self.next < now.log_start {
            return Err(ApiError::out_of_range(&self.what, self.next, now.log_start, now.end));
        }
        self.group.check_complete(self.next).map_err(|error| ApiError::from_read(error, &self.what))
    }

    /// Fails if this replica no longer leads. It may be cut off from its Raft group, and a reader would wait for ever.
    fn still_leading(&mut self) -> Result<(), ApiError> {
        let now = *self.leadership.borrow_and_update();
        if now.is_self {
            return Ok(());
        }
        // A group that was closed because its topic is deleted doesn't lead either.
        self.check_not_deleted()?;
        match known(&now) {
            Some(leader) => Err(ApiError::not_leader(&self.what, leader, &self.options.map.borrow())),
            None => Err(ApiError::no_leader(&self.what)),
        }
    }

    /// Confirms leadership with a quorum. A leader that is cut off sees neither new records nor its successor.
    async fn still_confirmed(&self) -> Result<(), ApiError> {
        if self.group.quorum_age().is_some_and(|age| age < READ_QUORUM_AGE_MAX) {
            return Ok(());
        }
        self.group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &self.what))
    }

    /// Fails if the topic was deleted, because a reader would wait for ever.
    fn check_not_deleted(&mut self) -> Result<(), ApiError> {
        let map = self.options.map.borrow_and_update();
        if map.tombstones.contains(&self.group.id()) {
            return Err(ApiError::new(Reason::TopicNotFound, format!("{}: the topic was deleted", self.what)));
        }
        Ok(())
    }
}

/// The offset after a batch's last record.
fn end_of(stored: &StoredBatch) -> Result<Offset, ApiError> {
    let end = stored.base_offset.checked_add(u64::from(stored.count));
    end.ok_or_else(|| corrupt(stored.base_offset, "its offsets leave the number line"))
}

/// A batch that another node read out of its log.
fn stored(received: internal::FetchBatch) -> Result<StoredBatch, ApiError> {
    let base_offset = Offset::new(received.base_offset);
    let batch = RecordBatch::trusted(received.batch).map_err(|error| corrupt(base_offset, &error.to_string()))?;
    Ok(StoredBatch { base_offset, count: batch.header().count, batch: batch.bytes().clone(), appended_ms: 0 })
}

impl Start {
    /// Converts to the peer protocol's type.
    pub(crate) fn to_wire(self) -> internal::FetchStart {
        let start = match self {
            Self::Offset(offset) => fetch_start::Start::Offset(offset.get()),
            Self::Time(ms) => fetch_start::Start::TimeMs(ms),
            Self::Earliest => fetch_start::Start::Earliest(true),
            Self::Latest => fetch_start::Start::Latest(true),
            Self::Last(count) => fetch_start::Start::Last(count),
        };
        internal::FetchStart { start: Some(start) }
    }

    /// Converts from the peer protocol's type. An absent start means the earliest record.
    pub(crate) fn from_wire(start: Option<internal::FetchStart>) -> Self {
        match start.and_then(|start| start.start) {
            None | Some(fetch_start::Start::Earliest(_)) => Self::Earliest,
            Some(fetch_start::Start::Offset(offset)) => Self::Offset(Offset::new(offset)),
            Some(fetch_start::Start::TimeMs(ms)) => Self::Time(ms),
            Some(fetch_start::Start::Latest(_)) => Self::Latest,
            Some(fetch_start::Start::Last(count)) => Self::Last(count),
        }
    }
}
