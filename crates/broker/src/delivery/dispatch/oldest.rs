//! Finds the oldest messages of a backlog: how long they have waited, and how near retention is to removing them.

use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::forecast::{BacklogSample, ScheduledSample};
use quorate_model::partition::subscription::LanePosition;
use quorate_model::{Offset, PartitionId, SubscriptionId};

use super::Dispatch;
use super::backlog::Backlog;
use super::depth::Depth;
use crate::platform::limits::{DISPATCH_READ_BYTES, OLDEST_CACHE_MAX};
use crate::routing::batch_parts::records;

/// The most reads of the log in one search. The next search continues where this one has stopped.
const READS_MAX: usize = 16;

/// The progress of the search for a backlog's first message that has neither a priority nor a delay.
pub(super) struct SearchProgress {
    /// The partition's count of seeks, and the subscription's filter. If either changes, the search starts again,
    /// because the backlog may then have earlier messages.
    valid_for: (u64, String),
    /// The backlog has no such message before this offset.
    upto: Offset,
    /// Whether the message at `upto` is such a message.
    is_found: bool,
}

impl Dispatch {
    /// Finds the first message of a backlog that has neither a priority nor a delay. Returns `Err` if a read fails, or
    /// the search needs more than [`READS_MAX`] reads.
    pub(super) async fn first_in_log_lane(
        &self,
        group: &RaftGroup,
        partition: PartitionId,
        subscription: SubscriptionId,
        backlog: &Backlog,
    ) -> Result<Option<Offset>, ()> {
        let key = (group.id(), subscription);
        let valid_for = (group.progress().borrow().seeks, backlog.filter());
        let searched = || self.searched.lock();
        let known = searched().get(&key).filter(|it| it.valid_for == valid_for).map(|it| (it.upto, it.is_found));
        let (mut upto, mut is_found) = known.unwrap_or_default();
        for _ in 0..READS_MAX {
            let Some(from) = backlog.first_from(upto) else { return Ok(None) };
            if is_found && from == upto {
                return Ok(Some(from));
            }
            for batch in group.read(from, DISPATCH_READ_BYTES).await.map_err(drop)? {
                let mut all = records(&batch, partition).map_err(drop)?;
                let found =
                    all.find(|(offset, it)| !it.options.needs_lane() && backlog.first_from(*offset) == Some(*offset));
                (upto, is_found) = found.map_or((batch.end_offset(), false), |(offset, _)| (offset, true));
                if is_found {
                    break;
                }
            }
            let mut searched = searched();
            if searched.len() >= OLDEST_CACHE_MAX {
                searched.clear();
            }
            searched.insert(key, SearchProgress { valid_for: valid_for.clone(), upto, is_found });
        }
        Err(())
    }

    /// Samples a backlog of `due` messages for its forecast: its age, and how near retention is to removing a message.
    /// Returns `None` if one of its oldest messages can't be read.
    pub(super) async fn sample(
        &self,
        group: &RaftGroup,
        due: u64,
        first_in_log_lane: Option<Offset>,
        depth: &Depth,
    ) -> Option<BacklogSample> {
        let cluster = &self.cluster;
        let now_ms = self.cluster.env.wall_clock_ms();
        let log_start = group.progress().borrow().log_start.get();
        let mut sample = BacklogSample { due, log_start, ..BacklogSample::default() };
        let firsts: Vec<_> = depth.first_due.values().copied().chain(first_in_log_lane.map(LanePosition::at)).collect();
        for first in firsts {
            let since_ms = cluster.message_times.of(group, first.offset).await?.waiting_since_ms.max(first.due_ms);
            sample.age = sample.age.max(Some(Duration::from_millis(now_ms.saturating_sub(since_ms))));
        }

        if let Some(lowest) = depth.lowest_due.into_iter().chain(first_in_log_lane).min() {
            let times = cluster.message_times.of(group, lowest).await?;
            sample.position = lowest.get();
            sample.retention_used = cluster.retention_used(group, lowest, times);
        }

        // Among the messages that aren't due yet, prefer one that retention removes before its due time.
        let mut at_risk = depth.lowest_waiting;
        let kept_ms = cluster.retention_of(group.id()).and_then(|it| it.age_ms);
        let waiting: Vec<_> = depth.lowest_waiting.into_iter().chain(depth.last_waiting).collect();
        for place in waiting {
            let appended_ms = cluster.message_times.of(group, place.offset).await?.appended_ms;
            if kept_ms.is_some_and(|kept_ms| place.due_ms.saturating_sub(appended_ms) > kept_ms) {
                at_risk = Some(place);
                break;
            }
        }
        if let Some(LanePosition { due_ms, offset }) = at_risk {
            let retention_used = cluster.retention_used(group, offset, cluster.message_times.of(group, offset).await?);
            let due_in = Duration::from_millis(due_ms.saturating_sub(now_ms));
            sample.scheduled = Some(ScheduledSample { retention_used, due_in });
        }
        Some(sample)
    }
}
