//! Splits a backlog by priority and due time, and samples its oldest messages for the forecast.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_model::Offset;
use quorate_model::forecast::{BacklogSample, ScheduledSample};
use quorate_model::partition::OffsetSet;
use quorate_model::partition::subscription::{Lane, LanePosition};
use tokio::time::Instant;

use crate::delivery::owed::Backlog;
use crate::log::led_partition::LedPartition;

/// The backlog of one priority.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PriorityDepth {
    pub(crate) priority: u8,
    pub(crate) ready: u64,
    /// Delayed messages that aren't due yet.
    pub(crate) waiting: u64,
}

/// A backlog's messages by lane. A lane without such messages is left out.
pub(super) struct Depth<'a> {
    backlog: &'a Backlog,
    /// The messages that are due, including those in flight or waiting for a retry.
    due: BTreeMap<Lane, OffsetSet>,
    /// The messages whose `deliver_at` is in the future.
    waiting: BTreeMap<Lane, OffsetSet>,
    /// The number of messages that count as due although the backlog lacks them.
    extra: u64,
}

impl<'a> Depth<'a> {
    /// At least `least_due` messages count as due.
    pub(super) fn of(backlog: &'a Backlog, least_due: u64) -> Self {
        let mut depth = Self { backlog, due: BTreeMap::new(), waiting: BTreeMap::new(), extra: 0 };
        let mut ordinary = backlog.offsets.clone();
        for (&lane, found) in &backlog.lanes {
            let mut owed = found.unsettled.clone();
            owed &= &backlog.offsets;
            ordinary -= &owed;
            let due = owed.clone().without(&found.waiting);
            depth.waiting.insert(lane, owed.without(&due));
            depth.due.insert(lane, due);
        }
        depth.due.insert(Lane::LOG, ordinary);
        depth.due.retain(|_, offsets| !offsets.is_empty());
        depth.waiting.retain(|_, offsets| !offsets.is_empty());
        depth.extra = least_due.saturating_sub(depth.due_count());
        depth
    }

    fn due_count(&self) -> u64 {
        self.due.values().map(OffsetSet::len).sum::<u64>() + self.extra
    }

    /// The backlog of each priority that has one, the highest priority first.
    pub(super) fn by_priority(&self) -> Vec<PriorityDepth> {
        let due = self.due.iter().map(|(lane, offsets)| (lane.priority, offsets.len(), 0));
        let waiting = self.waiting.iter().map(|(lane, offsets)| (lane.priority, 0, offsets.len()));
        let mut depths = BTreeMap::new();
        for (priority, ready, waiting) in due.chain(waiting).chain([(Lane::LOG.priority, self.extra, 0)]) {
            let depth = depths.entry(priority).or_insert(PriorityDepth { priority, ready: 0, waiting: 0 });
            depth.ready += ready;
            depth.waiting += waiting;
        }
        depths.into_values().rev().filter(|depth| depth.ready + depth.waiting > 0).collect()
    }

    /// Samples the backlog for its forecast: its age, and how near retention is to removing a message. Returns `None`
    /// if its oldest messages aren't known yet, or can't be read.
    pub(super) async fn sample(&self, led: &LedPartition<'_>, until: Instant) -> Option<BacklogSample> {
        if !self.backlog.are_lanes_exact {
            return None;
        }

        let LedPartition { cluster, group, .. } = led;
        let now_ms = cluster.env.wall_clock_ms();
        let log_start = group.progress().borrow().log_start.get();
        let mut sample = BacklogSample { due: self.due_count(), log_start, ..BacklogSample::default() };
        for (&lane, due) in &self.due {
            let first = self.backlog.first_position(led, lane, due, until).await?;
            let since_ms = cluster.message_times.of(group, first.offset).await?.waiting_since_ms.max(first.due_ms);
            sample.age = sample.age.max(Some(Duration::from_millis(now_ms.saturating_sub(since_ms))));
        }

        if let Some(lowest) = lowest(&self.due) {
            sample.position = lowest.get();
            sample.retention_used =
                cluster.retention_used(group, lowest, cluster.message_times.of(group, lowest).await?);
        }

        if let Some(offset) = lowest(&self.waiting) {
            let lowest = self.backlog.position_of(led, offset).await?;
            let LanePosition { due_ms, offset } = self.most_at_risk(led, lowest).await?;
            let retention_used = cluster.retention_used(group, offset, cluster.message_times.of(group, offset).await?);
            let due_in = Duration::from_millis(due_ms.saturating_sub(now_ms));
            sample.scheduled = Some(ScheduledSample { retention_used, due_in });
        }
        Some(sample)
    }

    /// Chooses between the waiting message with the `lowest` offset and the one that is due last. It prefers one that
    /// retention removes before its due time.
    async fn most_at_risk(&self, led: &LedPartition<'_>, lowest: LanePosition) -> Option<LanePosition> {
        let Some(limit_ms) = led.cluster.retention_of(led.group.id()).and_then(|limits| limits.age_ms) else {
            return Some(lowest);
        };
        let lasts = self.backlog.lanes.values().map(|found| found.last);
        let last = lasts.filter(|last| self.backlog.offsets.contains(last.offset)).max();
        for place in [lowest, last.unwrap_or(lowest)] {
            let appended_ms = led.cluster.message_times.of(led.group, place.offset).await?.appended_ms;
            if place.due_ms.saturating_sub(appended_ms) > limit_ms {
                return Some(place);
            }
        }
        Some(lowest)
    }
}

/// The lowest offset of all lanes.
fn lowest(lanes: &BTreeMap<Lane, OffsetSet>) -> Option<Offset> {
    lanes.values().filter_map(OffsetSet::first).min()
}
