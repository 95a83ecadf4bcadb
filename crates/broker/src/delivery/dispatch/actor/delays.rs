//! Releases delayed messages when they are due.
//!
//! A release is a log entry that declares the delayed messages up to some time as due. A leader delivers a delayed
//! message only after such an entry has been committed. A message that is published later is placed after that time in
//! its lane, so it can't appear at a position that a subscription has already passed.
//!
//! A *lane* is a partition's messages of one priority, with or without a delay. Delayed messages are ordered in their
//! lane by their due time.

use std::time::Duration;

use futures::FutureExt;
use futures::future::try_join_all;
use quorate_model::Offset;
use quorate_model::partition::Lanes;
use quorate_model::partition::subscription::Position;
use tokio::time::Instant;

use super::{DispatchLoop, End};

/// Longest sleep before the next due time is checked again, because the wall clock may be adjusted.
const SLEEP_MAX: Duration = Duration::from_secs(5);

/// A message that is still unreleased this long after its due time is overdue. The actor's timer has missed it, as
/// happens after a jump of the wall clock.
const OVERDUE_MS: u64 = 1_000;

/// Tracks when the partition's delayed messages are due.
#[derive(Default)]
pub(super) struct Delays {
    /// The lanes at the last check.
    lanes: Lanes,
    /// The due time of the first unreleased message.
    due_ms: Option<u64>,
    /// The due time of the first unreleased message with a priority above 0.
    prioritized_due_ms: Option<u64>,
    /// Whether the lanes have been checked since the actor's start or the last seek.
    is_checked: bool,
    /// Set while a lane is cut short by [`DispatchLoop::suspend_lane`]: the partition's stable offset at that time.
    suspended_at: Option<Offset>,
    /// The release command in flight.
    releasing: Option<futures::future::BoxFuture<'static, bool>>,
}

impl DispatchLoop {
    /// Makes the dispatcher treat a lane as ending at `at`, whose message can't be delivered while an earlier Kafka
    /// transaction is open. The dispatcher then goes on with lower priorities, instead of waiting for that message.
    pub(super) fn suspend_lane(&mut self, at: Position, stable: Offset) {
        self.dispatcher.set_end(at.lane, at.place);
        self.delays.suspended_at = Some(stable);
    }

    /// Restores the ends of suspended lanes once the stable offset has moved.
    pub(super) fn resume_lanes(&mut self, stable: Offset) {
        if self.delays.suspended_at.take_if(|at| *at < stable).is_some() {
            self.delays.lanes.ends().for_each(|(lane, end)| self.dispatcher.set_end(lane, end));
        }
    }

    /// Updates the readable end of each lane in the dispatcher, and proposes a release if messages are due.
    pub(super) async fn follow_lanes(&mut self) -> Result<(), End> {
        self.read_lanes().await?;
        let now_ms = self.clock.time_of_day_ms();

        // The actor waits for the release of an overdue message, because lower priorities would otherwise overtake that
        // message meanwhile. It doesn't wait for a release that is on time, or a steady flow of delayed messages would
        // hold up all deliveries.
        if let Some(due_ms) = self.delays.overdue_ms(now_ms) {
            let release = self.siblings.release(due_ms, now_ms);
            if !release.await {
                return Err(End::NoQuorum);
            }
            self.read_lanes().await?;
        }
        self.delays.is_checked = true;

        if let Some(due_ms) = self.delays.due_ms.filter(|due_ms| *due_ms <= now_ms && self.delays.releasing.is_none()) {
            self.delays.releasing = Some(self.siblings.release(due_ms, now_ms).boxed());
        }
        Ok(())
    }

    /// If the lanes have changed, passes their ends to the dispatcher, and finds the next due times.
    async fn read_lanes(&mut self) -> Result<(), End> {
        let lanes = self.group.look(|machine| machine.lanes().clone()).ok_or(End::NotLeading)?;
        if lanes == self.delays.lanes {
            return Ok(());
        }
        for (lane, end) in lanes.ends() {
            self.dispatcher.set_end(lane, end);
        }

        let from_ms = lanes.released_ms().saturating_add(1);
        // Reads all lanes at once: on a busy machine, each read takes milliseconds.
        let first_due = lanes.delayed().map(|lane| self.records.first_due_ms(lane, from_ms));
        let first_due = try_join_all(first_due).await.map_err(End::Read)?;

        let prioritized = lanes.delayed().zip(&first_due).filter(|(lane, _)| lane.priority > 0);
        self.delays.prioritized_due_ms = prioritized.filter_map(|(_, due_ms)| *due_ms).min();
        self.delays.due_ms = first_due.into_iter().flatten().min();
        self.delays.lanes = lanes;
        Ok(())
    }

    /// When to wake for the next due message; `None` if there is none, or a release is in flight.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let due_ms = self.delays.due_ms.filter(|_| self.delays.releasing.is_none())?;
        let wait = Duration::from_millis(due_ms.saturating_sub(self.clock.time_of_day_ms()));
        Some(Instant::now() + wait.min(SLEEP_MAX))
    }
}

impl Delays {
    pub(super) fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.suspended_at.is_some()
    }

    /// The due time of the first unreleased message with a priority, if that message is overdue and no release is in
    /// flight. At the actor's first check, every due message counts as overdue, because there may have been no actor at
    /// its due time.
    fn overdue_ms(&self, now_ms: u64) -> Option<u64> {
        let due_ms = self.prioritized_due_ms?;
        let tolerance_ms = if self.is_checked { OVERDUE_MS } else { 0 };
        (self.releasing.is_none() && due_ms.saturating_add(tolerance_ms) <= now_ms).then_some(due_ms)
    }

    /// Waits until the release in flight is committed.
    pub(super) async fn released(&mut self) -> Result<(), End> {
        let is_committed = super::finished(&mut self.releasing).await;
        self.releasing = None;
        if is_committed { Ok(()) } else { Err(End::NoQuorum) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_actor_waits_only_for_the_release_of_an_overdue_message() {
        let mut delays = Delays { prioritized_due_ms: Some(50), ..Delays::default() };
        assert_eq!([49, 50].map(|now_ms| delays.overdue_ms(now_ms)), [None, Some(50)]);

        delays.is_checked = true;
        assert_eq!([49, 50].map(|now_ms| delays.overdue_ms(now_ms + OVERDUE_MS)), [None, Some(50)]);

        delays.releasing = Some(std::future::pending::<bool>().boxed());
        assert_eq!(delays.overdue_ms(u64::MAX), None);
    }
}
