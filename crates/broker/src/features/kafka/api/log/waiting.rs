//! Waits until the partitions of a fetch have more records.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use quorate_consensus::{Leadership, Progress, RaftGroup};
use tokio::time::{Instant, sleep_until};

use super::fetch::Cursor;
use super::{Isolation, LogRange};
use crate::platform::error::ApiError;
use crate::session::Session;

/// The longest wait of a fetch that gets no slot of `limits.readers`. Such a fetch doesn't watch its partitions, so new
/// records don't end its wait sooner.
const UNWATCHED_WAIT_MAX: Duration = Duration::from_millis(100);

/// The growth of the logs that ends the wait of a fetch.
#[derive(Clone, Copy)]
pub(super) struct Growth {
    pub(super) isolation: Isolation,
    /// Readable bytes that the partitions must gain together.
    pub(super) bytes: u64,
}

/// Why a wait has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wake {
    /// There may be enough records, or a partition has a new leader.
    Changed,
    /// The fetch must be answered now.
    Due,
}

/// A partition's state at the last check.
struct WatchedPartition<'a> {
    group: &'a RaftGroup,
    range: LogRange,
    leadership: Leadership,
    bytes: u64,
}

impl Session {
    /// Waits until the fetch's partitions have grown, until `until`, or until the fetch is interrupted. The wait takes
    /// one slot of `limits.readers` for all partitions. Kafka has no error for a full node, and its clients repeat an
    /// empty fetch at once, so a fetch without a slot pauses briefly.
    pub(super) async fn wait_for_growth(
        &self,
        cursors: &[Result<Cursor, ApiError>],
        growth: Growth,
        until: Instant,
        interrupted: Pin<&mut impl Future<Output = ()>>,
    ) -> Wake {
        let place = self.reads().enter().inspect_err(|_| self.cluster.metrics.refused("limits.readers"));
        let until = if place.is_ok() { until } else { until.min(Instant::now() + UNWATCHED_WAIT_MAX) };
        tokio::select! {
            biased;
            () = interrupted => Wake::Due,
            () = sleep_until(until) => Wake::Due,
            () = grown(cursors, growth), if place.is_ok() => Wake::Changed,
        }
    }
}

async fn grown(cursors: &[Result<Cursor, ApiError>], growth: Growth) {
    let mut changes = FuturesUnordered::new();
    for cursor in cursors.iter().flatten() {
        changes.push(
            WatchedPartition {
                group: &cursor.group,
                range: cursor.range,
                leadership: cursor.leadership,
                bytes: cursor.log_bytes,
            }
            .next(growth.isolation),
        );
    }
    let mut missing = growth.bytes;
    while let Some(Some((seen, bytes))) = changes.next().await
        && bytes < missing
    {
        missing -= bytes;
        changes.push(seen.next(growth.isolation));
    }
}

impl WatchedPartition<'_> {
    /// Waits until more of the log is readable, and returns how many stored bytes that is. `None` if the fetch must
    /// check the partition again: the leader has changed, or the size is unknown.
    async fn next(self, isolation: Isolation) -> Option<(Self, u64)> {
        let mut progress = self.group.progress();
        let mut leadership = self.group.watch_leadership();
        let end = self.range.readable_end(isolation);
        let has_grown = |now: &Progress| LogRange::of(now).readable_end(isolation) > end;
        let now = tokio::select! {
            biased;
            now = async { progress.wait_for(has_grown).await.map(|now| *now) } => now.ok()?,
            () = async { drop(leadership.wait_for(|now| *now != self.leadership).await) } => return None,
        };
        // The growth in bytes is unknown if an open transaction has hidden some records, or if retention has reduced
        // the log's size.
        let is_measurable = end == self.range.end && now.log_start == self.range.start;
        let seen = Self { range: LogRange::of(&now), bytes: now.bytes, ..self };
        is_measurable.then(|| (seen, now.bytes.saturating_sub(self.bytes).max(1)))
    }
}
