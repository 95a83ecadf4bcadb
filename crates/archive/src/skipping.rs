//! Decides how many offsets a restore or promotion leaves unused, so that no new message gets the id of a lost one.

use std::ops::Range;

use quorate_model::GroupId;
use quorate_model::partition::import::Positions;
use quorate_proto::v1::ExportedBatch;

use crate::Result;
use crate::cluster::{Cluster, Cursor};
use crate::deletions::is_real;
use crate::placeholders::offsets_of;

/// The most offsets that a partition skips.
pub const SKIP_OFFSETS_MAX: u64 = 100_000_000;

/// The offsets that are skipped in addition to the estimate, for bursts.
const MARGIN: u64 = 100_000;

/// The estimate assumes that the source has kept appending at this multiple of its last known rate.
const RATE_FACTOR: u64 = 2;

/// The number of newest offsets from which the rate is computed.
const SAMPLE_OFFSETS: u64 = 1_000_000;

/// The source's rate is a sample's number of messages divided by the time that the sample spans. That time is raised to
/// a minimum, so that a few messages in one second don't count as a high rate. The minimum is `SHORT_SAMPLE_MS` if the
/// log has fewer than [`SAMPLE_OFFSETS`] offsets or the copy is incomplete, and otherwise `FULL_SAMPLE_MS`.
const SHORT_SAMPLE_MS: u64 = 3_600_000;
const FULL_SAMPLE_MS: u64 = 10_000;

/// The offsets that one partition skips.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Skip {
    pub(crate) count: u64,
    /// Whether the source has probably used more than `count` further offsets.
    pub(crate) is_too_low: bool,
}

/// The times that an estimate needs, in ms since 1970.
#[derive(Clone, Copy)]
pub(crate) struct EstimateTimes {
    /// The copy has all messages up to this time; `None`: it is incomplete.
    pub(crate) copied_ms: Option<u64>,
    /// The source's end offset is known for this time.
    pub(crate) known_ms: Option<u64>,
    pub(crate) now_ms: u64,
}

/// A sample of a source's rate: the number of its newest messages, and when the first of them was appended.
#[derive(Clone, Copy)]
pub(crate) struct Sample {
    messages: u64,
    first_ms: u64,
}

impl Sample {
    /// Adds the batches that end within the last [`SAMPLE_OFFSETS`] offsets before `end`, or beyond `end`, to the
    /// sample.
    pub(crate) fn extend(sample: &mut Option<Self>, batches: &[ExportedBatch], end: u64) {
        for batch in batches.iter().filter(|it| is_real(it)) {
            let offsets = batch.base_offset..Cursor::after(batch).offset;
            if offsets.end > end.saturating_sub(SAMPLE_OFFSETS) {
                sample.get_or_insert(Self { messages: 0, first_ms: batch.appended_ms }).messages +=
                    offsets.end - offsets.start;
            }
        }
    }
}

/// Decides how many offsets a partition skips: the `wanted` count, or else an estimate from the rate of the copy's
/// messages at the offsets `log`. `read` is a sample from the backup, which includes deleted messages that the copy
/// lacks. The larger sample is used.
pub(crate) async fn decide(
    target: &Cluster,
    group: GroupId,
    log: Range<u64>,
    read: Option<Sample>,
    wanted: Option<u64>,
    times: EstimateTimes,
) -> Result<Skip> {
    if let Some(count) = wanted {
        return Ok(Skip { count, is_too_low: false });
    }
    let lost = match read.into_iter().chain(sample(target, group, &log).await?).max_by_key(|it| it.messages) {
        Some(Sample { messages, first_ms }) => {
            let is_full = log.end - log.start >= SAMPLE_OFFSETS && times.copied_ms.is_some();
            let shortest_ms = if is_full { FULL_SAMPLE_MS } else { SHORT_SAMPLE_MS };
            let sample_ms = times.copied_ms.unwrap_or(first_ms).saturating_sub(first_ms).max(shortest_ms);
            let lost_ms = times.now_ms.saturating_sub(times.known_ms.unwrap_or(first_ms));
            (RATE_FACTOR * messages).saturating_mul(lost_ms) / sample_ms
        }
        None => 0,
    };
    let count = lost.saturating_add(MARGIN);
    Ok(Skip { count: count.min(SKIP_OFFSETS_MAX), is_too_low: count > SKIP_OFFSETS_MAX || times.copied_ms.is_none() })
}

/// Counts the messages among the last [`SAMPLE_OFFSETS`] of `log`.
async fn sample(target: &Cluster, group: GroupId, log: &Range<u64>) -> Result<Option<Sample>> {
    let mut cursor = Cursor { offset: log.end.saturating_sub(SAMPLE_OFFSETS).max(log.start), released_ms: 0 };
    while cursor.offset < log.end {
        let page = target.page(group, cursor).await?;
        if let Some(first) = page.batches.iter().find(|it| it.base_offset < log.end && offsets_of(it).is_none()) {
            // A deleted range at the log start comes from a purge, and its messages count towards the rate. A later
            // range may be a gap that an earlier restore or promotion has left, so it doesn't count.
            let deleted = Positions::decode(&target.positions(group).await?)?.deleted;
            let gaps = deleted.iter().filter(|it| it.start.get() > first.base_offset);
            let skipped: u64 = gaps.map(|it| it.end.get().min(log.end).saturating_sub(it.start.get())).sum();
            let messages = (log.end - first.base_offset).saturating_sub(skipped);
            return Ok(Some(Sample { messages, first_ms: first.appended_ms }));
        }
        let Some(last) = page.batches.last() else { break };
        cursor = Cursor::after(last);
    }
    Ok(None)
}
