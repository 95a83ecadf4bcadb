//! Releases delayed messages when they are due.
//!
//! A leader delivers a delayed message only after a quorum has committed a release up to its due time. Every message
//! published after that is due later, so no position of a lane is skipped too early.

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

/// Tracks when the partition's delayed messages are due.
#[derive(Default)]
pub(super) struct Delays {
    /// The lanes at the last check.
    lanes: Lanes,
    /// The due time of the first unreleased message.
    due_ms: Option<u64>,
    /// The stable offset at which a lane was suspended.
    suspended_at: Option<Offset>,
    /// The release command in flight.
    releasing: Option<futures::future::BoxFuture<'static, bool>>,
}

impl DispatchLoop {
    /// Ends a lane at a message behind an open Kafka transaction, so that the dispatcher goes on with lower lanes.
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
        let lanes = self.group.look(|machine| machine.lanes().clone()).ok_or(End::NotLeading)?;
        if lanes != self.delays.lanes {
            for (lane, end) in lanes.ends() {
                self.dispatcher.set_end(lane, end);
            }
            let from_ms = lanes.released_ms().saturating_add(1);
            // Reads all lanes at once: on a busy machine, each read takes milliseconds.
            let first_due = lanes.delayed().map(|lane| self.records.first_due_ms(lane, from_ms));
            let first_due = try_join_all(first_due).await.map_err(End::Read)?;
            self.delays.due_ms = first_due.into_iter().flatten().min();
            self.delays.lanes = lanes;
        }
        let now_ms = self.clock.time_of_day_ms();
        if let Some(due_ms) = self.delays.due_ms.filter(|due_ms| *due_ms <= now_ms && self.delays.releasing.is_none()) {
            self.delays.releasing = Some(self.siblings.release(due_ms, now_ms).boxed());
        }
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

    /// Waits until the release in flight is committed.
    pub(super) async fn released(&mut self) -> Result<(), End> {
        let is_committed = super::finished(&mut self.releasing).await;
        self.releasing = None;
        if is_committed { Ok(()) } else { Err(End::NoQuorum) }
    }
}
