//! [`Scan`]: reads the log that a rewrite replaces, at a limited rate.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_consensus::Piece;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::block::CopiedBatch;
use quorate_model::partition::rewrite::Rewrite;
use quorate_model::partition::streams::StreamKey;
use quorate_model::{Offset, RecordBatch};
use quorate_storage::{Pacer, Urgency};

use super::LedPartition;
use crate::delivery::dispatch::Dispatch;
use crate::platform::error::ApiError;
use crate::platform::rate_limiter::RateLimiter;
use crate::platform::yielding::pace_decompression;
use crate::routing::batch_parts::corrupt;

/// Bytes per read of the log.
const READ_BYTES: u64 = 256 << 10;
/// The log is read at this multiple of the rate at which copies are written.
const READ_RATE_FACTOR: u64 = 4;
/// A scan lets other tasks run after this many records.
const RECORDS_PER_TURN: usize = 256;
/// The lowest urgency of a rewrite that frees a queue, or that such a rewrite waits for. Urgency shortens the pauses of
/// background work: 0 means the full pauses, and 1 means none. At this urgency, the rewrite runs for half of the time.
const FREEING_URGENCY: f64 = 0.75;

/// One attempt at the rewrite that is running.
pub(super) struct Attempt<'a> {
    pub(super) led: &'a LedPartition<'a>,
    pub(super) dispatch: &'a Dispatch,
    pub(super) rewrite: Rewrite,
    /// The messages that the rewrite leaves out, if it frees a queue.
    pub(super) freed: Option<OffsetSet>,
    /// A compaction keeps all records from this offset on, and doesn't let them replace older records of their keys.
    pub(super) compacts_before: Offset,
    pub(super) bytes_per_second: u64,
    pub(super) pacer: Pacer,
    /// The size of the log when the attempt began.
    pub(super) log_bytes: u64,
    /// Whether a rewrite that frees a queue waits for this one.
    pub(super) has_waiting_queue: &'a AtomicBool,
    /// The leader's term when the attempt began.
    pub(super) term: u64,
    /// The first offset to copy: the rewrite's start, or the log start if retention has passed that.
    pub(super) start: Offset,
}

/// A part of the old log.
pub(super) enum OldPart {
    /// A batch, and whether its `released_ms` is set.
    Batch(CopiedBatch, bool),
    /// The version of a stream whose last event was removed: the offset that this event had.
    Version(StreamKey, Offset),
}

/// A sequential read of the log that is being rewritten.
pub(super) struct Scan<'a> {
    attempt: &'a Attempt<'a>,
    step: &'static str,
    /// The part of the step's progress that this scan covers, within 0 to 1. A step may need several scans.
    share: Range<f64>,
    next: Offset,
    ready: VecDeque<OldPart>,
    rate_limiter: RateLimiter,
    /// The work since other tasks last ran, in records. Each batch counts as 16 more.
    unyielded: usize,
}

impl OldPart {
    pub(super) fn offset(&self) -> Offset {
        match self {
            Self::Batch(copy, _) => copy.base_offset,
            Self::Version(_, offset) => *offset,
        }
    }
}

impl<'a> Attempt<'a> {
    /// Reads the old log from an offset on. `share` is the part of the `step` that the status shows meanwhile.
    pub(super) fn scan(&'a self, step: &'static str, share: Range<f64>, from: Offset) -> Scan<'a> {
        let rate_limiter = RateLimiter::new(self.bytes_per_second.saturating_mul(READ_RATE_FACTOR));
        Scan { attempt: self, step, share, next: from, ready: VecDeque::new(), rate_limiter, unyielded: 0 }
    }

    /// Fails if another leader has taken over, or the rewrite was aborted.
    pub(super) fn check_running(&self) -> Result<(), ApiError> {
        let leadership = self.led.group.leadership();
        let generation = self.rewrite.generation;
        let is_running =
            self.led.look(|it| it.rewrites().running.as_ref().is_some_and(|it| it.generation == generation));
        if is_running && leadership.is_self && leadership.term == self.term {
            return Ok(());
        }
        Err(ApiError::no_leader(&self.led.label()))
    }

    /// Pauses as the node's budget for background work requires. The pauses shrink while the log grows, and end when it
    /// has doubled, so that the rewrite can't fall behind the publishers for ever.
    pub(super) async fn pace(&self) {
        // The growth is measured in bytes, because the offsets of a compacted log are sparse.
        let grown = self.led.group.progress().borrow().bytes as f64 / self.log_bytes as f64 - 1.0;
        // A full queue refuses publishers until the rewrite has freed space, so its log doesn't grow, and growth alone
        // would never shorten the pauses. Its urgency is therefore at least `FREEING_URGENCY`.
        let frees = self.freed.is_some() || self.has_waiting_queue.load(Ordering::Relaxed);
        self.pacer.step(Urgency(if frees { grown.max(FREEING_URGENCY) } else { grown })).await;
    }

    /// The fraction of the old log's offsets that lie before an offset, from 0 to 1.
    pub(super) fn share_before(&self, offset: Offset) -> f64 {
        let distance = |to: Offset| to.checked_since(self.start).unwrap_or(0) as f64;
        (distance(offset) / distance(self.rewrite.end).max(1.0)).min(1.0)
    }
}

impl Scan<'_> {
    /// The next part; `None` at the rewrite's end. Skips what retention removes meanwhile.
    pub(super) async fn next(&mut self) -> Result<Option<OldPart>, ApiError> {
        while self.ready.is_empty() && self.next < self.attempt.rewrite.end {
            self.read().await?;
        }
        let old = self.ready.pop_front();
        if let Some(OldPart::Batch(copy, _)) = &old {
            self.unyielded += 16 + copy.batch.header().count as usize;
            if self.unyielded >= RECORDS_PER_TURN {
                self.unyielded = 0;
                self.attempt.pace().await;
                tokio::task::yield_now().await;
            }
            pace_decompression(copy.batch.header()).await;
        }
        Ok(old)
    }

    /// Reads the next piece of the old log into `ready`, and updates the progress in the status.
    async fn read(&mut self) -> Result<(), ApiError> {
        let Attempt { led, rewrite, .. } = self.attempt;
        self.attempt.check_running()?;
        let log_start = || led.look(quorate_model::PartitionMachine::log_start);
        let from = self.next.max(log_start());
        if from >= rewrite.end {
            self.next = from;
            return Ok(());
        }

        let done = self.share.start + (self.share.end - self.share.start) * self.attempt.share_before(from);
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is from 0 to 100")]
        led.cluster.cleanup.update(led.group.id(), |work| work.step = Some((self.step, (done * 100.0) as u32)));

        let mut parts = Vec::new();
        match led.group.read_piece(from, READ_BYTES).await {
            Err(_) if log_start() > from => return Ok(()),
            Err(error) => return Err(ApiError::from_read(error, &led.label())),
            Ok(Piece::Gap(gap)) => self.next = gap.end,
            Ok(Piece::Block(block)) => {
                self.next = block.summary.offsets.end;
                let batches = block.batches().map_err(|error| corrupt(from, &error.to_string()))?;
                parts.extend(
                    batches.into_iter().filter(|it| it.offsets().end > from).map(|it| OldPart::Batch(it, true)),
                );
                parts.extend(
                    block.versions.into_iter().filter(|(_, at)| *at >= from).map(|(key, at)| OldPart::Version(key, at)),
                );
                parts.sort_by_key(OldPart::offset);
            }
            Ok(Piece::Batches(batches)) => {
                self.next =
                    batches.last().ok_or_else(|| corrupt(from, "the log ends before the rewrite does"))?.end_offset();
                for stored in batches {
                    let base_offset = stored.base_offset;
                    let appended_ms = stored.appended_ms;
                    let batch = RecordBatch::decode(stored.batch, led.id)
                        .map_err(|error| corrupt(base_offset, &error.to_string()))?;
                    parts.push(OldPart::Batch(CopiedBatch { base_offset, appended_ms, released_ms: 0, batch }, false));
                }
            }
        }

        parts.retain(|part| part.offset() < rewrite.end);
        let bytes = |part: &OldPart| if let OldPart::Batch(copy, _) = part { copy.batch.len_bytes() as u64 } else { 0 };
        self.attempt.pacer.uncharged(self.rate_limiter.spend(parts.iter().map(bytes).sum())).await;
        self.attempt.pace().await;
        self.ready = parts.into();
        Ok(())
    }
}
