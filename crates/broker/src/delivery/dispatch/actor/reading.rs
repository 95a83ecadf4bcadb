//! Reads ahead for the dispatcher: the next messages of a lane, or those of an ordering key whose queue overflowed.
//!
//! A *lane* is a partition's messages of one priority, with or without a delay. The *tier* is the object store that
//! holds older messages in place of the nodes' disks.

use std::ops::Range;
use std::time::Duration;

use quorate_consensus::Progress;
use quorate_model::partition::subscription::deliver::{Candidate, NextRead};
use quorate_model::partition::subscription::{Lane, LanePosition, Position};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, Reason};
use tokio::time::Instant;

use super::{DispatchLoop, End};
use crate::delivery::dispatch::filtering::{Blocking, FilteredRead};

/// The pause before the next try, after a read from the tier has failed.
pub(super) const TIER_RETRY_PAUSE: Duration = Duration::from_secs(1);

impl DispatchLoop {
    /// Performs the dispatcher's next read. Returns whether more may remain.
    pub(super) async fn read_ahead(&mut self) -> Result<bool, End> {
        self.read_retry_at.take_if(|at| *at <= Instant::now());
        match self.read_next().await {
            // The actor doesn't end for this, so its leases stay valid and it still accepts their acks.
            Err(End::Read(error)) if error.reason() == Reason::TierUnavailable => {
                self.read_retry_at = Some(Instant::now() + TIER_RETRY_PAUSE);
                Ok(false)
            }
            read => read,
        }
    }

    /// Drops the messages that were trimmed or deleted since the last call. `deletions` counts the log's deletions.
    fn follow_removals(&mut self, log_start: Offset, deletions: u64) {
        if log_start > self.log_start || deletions > self.deletions {
            // A dead letter that waits for a permission or for its topic may have lost its message.
            self.letters_at.get_or_insert_with(Instant::now);
        }
        if log_start > self.log_start {
            self.log_start = log_start;
            self.dispatcher.trim_to(log_start);
        }
        if deletions > self.deletions {
            self.deletions = deletions;
            let group = self.group.clone();
            self.dispatcher.delete(|offset| group.is_deleted(offset));
        }
    }

    async fn read_next(&mut self) -> Result<bool, End> {
        let Progress { log_start, stable: end, end: log_end, deletions, .. } = *self.progress.borrow_and_update();
        self.follow_removals(log_start, deletions);
        self.review_blocking();

        self.dispatcher.set_end(Lane::LOG, LanePosition::at(end));
        self.resume_lanes(end);
        if self.read_retry_at.is_some() {
            return Ok(false);
        }

        let Some(want) = self.dispatcher.wants() else { return Ok(false) };
        match want {
            // The new cluster map may have a pause or a filter from before the unread messages were published. So the
            // actor applies that map before it reads them.
            NextRead::Lane { .. } if self.map.has_changed().unwrap_or(false) => Ok(true),
            NextRead::Lane { .. } if !self.filtering.is_usable() => Ok(false),
            // A paused subscription reads nothing. A read settles the messages that the filter excludes, and the
            // operator may have paused in order to correct the filter.
            NextRead::Lane { .. } if self.is_paused_or_stopped() && !self.dispatcher.is_expiring() => Ok(false),
            NextRead::Lane { from, .. } if self.is_retry_in_tier(from) => {
                self.dispatcher.offer(from.lane, from.place..from.place.next(), &[]);
                Ok(true)
            }
            NextRead::Lane { from, upto } => {
                let filtered = !is_planted(Bug::FilterLostAtFailover) || self.term == 1;
                self.begin_filtered_read();
                let (read, candidates) = self.candidates(from, upto, log_start..end, filtered).await?;
                let FilteredRead { excluded, stopped_at, blocking, .. } = self.filtering.end_read();
                let read = stopped_at.unwrap_or(read);
                let now_ms = self.clock.now_ms();
                self.dispatcher.offer_filtered(from.lane, from.place..read, &candidates, excluded, now_ms);
                if let Some(Blocking { place, expire_at_ms, error }) = blocking {
                    self.consumer_stats.failed(&error);
                    self.dispatcher.offer_failed(Position { lane: from.lane, place }, expire_at_ms);
                    return Ok(true);
                }
                if read == from.place && from.place.offset >= end && from.lane != Lane::LOG && end < log_end {
                    self.suspend_lane(from, end);
                    return Ok(true);
                }
                Ok(read > from.place)
            }
            NextRead::Key { key, from, upto } => {
                // Don't filter again: the first read settled the messages that didn't match. If the filter has changed
                // since, a message that it now rejects would be neither settled nor delivered.
                let (read, mut candidates) = self.candidates(from, upto, log_start..end, false).await?;
                let some = upto.min(read);
                candidates.retain(|candidate| candidate.place < some);
                self.dispatcher.offer_key(key, from.lane, &candidates, (some < upto).then_some(some));
                Ok(read > from.place)
            }
        }
    }

    pub(super) fn is_paused_or_stopped(&self) -> bool {
        self.is_stopped || self.dispatcher.is_paused()
    }

    pub(super) fn begin_filtered_read(&mut self) {
        // A paused or stopped subscription reads only to find expired messages. It must not make dead letters.
        let is_halted = self.is_paused_or_stopped();
        let capacity = self.dispatcher.dead_letter_capacity().map(|capacity| if is_halted { 0 } else { capacity });
        self.filtering.begin_read(capacity, self.clock.time_of_day_ms());
    }

    /// Resumes reading at the messages that block no more, and sets the timer for the expiry of the others.
    pub(super) fn review_blocking(&mut self) {
        self.unblock_at = None;
        if !self.dispatcher.is_blocked() {
            return;
        }
        let now_ms = self.clock.time_of_day_ms();
        let is_removed = |offset| offset < self.log_start || self.group.is_deleted(offset);
        if let Some(expire_at_ms) = self.dispatcher.review_blocking(now_ms, is_removed) {
            self.unblock_at = Instant::now().checked_add(Duration::from_millis(expire_at_ms - now_ms));
        }
    }

    /// Whether a message waits for a retry, and has moved to the tier. Reading ahead skips such a message, because
    /// during an outage of the object store its read would hold up all later messages.
    fn is_retry_in_tier(&self, position: Position) -> bool {
        self.dispatcher.has_retry(position) && position.offset() < self.group.records().local_start()
    }

    /// Reads the next messages of a lane, applying the filter if `filtered`. Returns where the read ended, and the
    /// messages.
    async fn candidates(
        &mut self,
        Position { lane, place }: Position,
        upto: LanePosition,
        kept: Range<Offset>,
        filtered: bool,
    ) -> Result<(LanePosition, Vec<Candidate>), End> {
        // Each skipped message may add an interval to the settled set, so the read is limited to that many.
        let intervals = self.dispatcher.bounds().intervals;
        let most = if filtered { self.filtering.at_a_time().min(intervals) } else { usize::MAX };
        let filtering = filtered.then_some(&mut self.filtering);
        if lane != Lane::LOG {
            return self.records.candidates_of(lane, place..upto, kept, filtering).await.map_err(End::Read);
        }
        let from = place.offset.max(kept.start);
        let (read, candidates) = self.records.candidates(from..kept.end, most, filtering).await.map_err(End::Read)?;
        Ok((LanePosition::at(read), candidates))
    }
}
