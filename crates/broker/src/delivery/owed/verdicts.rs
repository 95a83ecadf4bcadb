//! [`Verdicts`]: evaluates a subscription's filter for the messages that it hasn't settled.
//!
//! A dispatcher settles the messages that its filter passes, but only while it has a subscriber. Without this search,
//! an idle subscription would owe them. The search settles nothing, so a later filter still applies to those messages.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_consensus::RaftGroup;
use quorate_model::Offset;
use quorate_model::partition::OffsetSet;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use super::END;
use crate::log::led_partition::LedPartition;
use crate::log::read::filtering::{PacedFilter as _, Selector, Verdict};
use crate::platform::background::spawn_scoped_on;
use crate::platform::error::ApiError;
use crate::platform::limits::DISPATCH_READ_BYTES;
use crate::platform::partition::Partition;
use crate::routing::batch_parts::records;

/// Messages fewer than this many offsets apart are read together.
const ADJACENT_OFFSETS: u64 = 64;

/// How far a caller needs a filter to be evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Up to the first owed message.
    First,
    /// For all messages before an offset.
    Before(Offset),
}

impl Goal {
    pub(crate) const ALL: Self = Self::Before(END);
}

/// The runtime and the read permits that all searches of a node share.
pub(super) struct Searchers {
    runtime: Handle,
    /// Only one search reads the local log at a time, which leaves CPU for other work.
    local: Semaphore,
    /// Reads from the tier take turns of their own, so that a slow tier delays no other search.
    tier: Semaphore,
}

/// The verdicts of one filter in one partition.
pub(super) struct Verdicts {
    pub(super) selector: Selector,
    pub(super) found: Mutex<FoundVerdicts>,
    /// Held by the task that searches.
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
pub(super) struct FoundVerdicts {
    /// The messages that have a verdict.
    pub(super) searched: OffsetSet,
    pub(super) passed: OffsetSet,
    pub(super) failed: OffsetSet,
}

/// A background task that evaluates a filter. It ends when its [`Verdicts`] are dropped.
struct VerdictSearch {
    searchers: Arc<Searchers>,
    verdicts: Weak<Verdicts>,
    group: RaftGroup,
    partition: Partition,
    rest: OffsetSet,
    goal: Goal,
    bytes_max: usize,
    began_ms: u64,
}

impl Searchers {
    pub(super) fn new(runtime: Handle) -> Arc<Self> {
        Arc::new(Self { runtime, local: Semaphore::new(1), tier: Semaphore::new(1) })
    }

    /// Evaluates a filter for the `unsettled` messages, until the goal is reached or the verdicts take `bytes_max`.
    /// After `until`, the search continues in the background.
    pub(super) async fn search(
        self: &Arc<Self>,
        led: &LedPartition<'_>,
        verdicts: &Arc<Verdicts>,
        unsettled: &OffsetSet,
        goal: Goal,
        bytes_max: usize,
        until: Instant,
    ) {
        let missing = || verdicts.found.lock().missing(unsettled, goal);
        let Ok(partition) = Partition::of(&led.topic, led.id.index) else { return };
        if missing().is_empty() {
            return;
        }

        let searching = async {
            let turn = Arc::clone(&verdicts.turn).lock_owned().await;
            let search = VerdictSearch {
                searchers: Arc::clone(self),
                verdicts: Arc::downgrade(verdicts),
                group: led.group.clone(),
                partition,
                rest: missing(),
                goal,
                bytes_max,
                began_ms: led.cluster.env.wall_clock_ms(),
            };
            let work = led.cluster.draining.clone().run_until_cancelled_owned(async move {
                search.run().await;
                drop(turn);
            });
            spawn_scoped_on(&self.runtime, work).await
        };
        let _ = timeout_at(until, searching).await;
    }
}

impl Verdicts {
    pub(super) fn new(selector: Selector) -> Arc<Self> {
        Arc::new(Self { selector, found: Mutex::default(), turn: Arc::default() })
    }
}

impl FoundVerdicts {
    /// Forgets the verdicts of all other messages.
    pub(super) fn retain(&mut self, unsettled: &OffsetSet) {
        for offsets in [&mut self.searched, &mut self.passed, &mut self.failed] {
            *offsets &= unsettled;
        }
    }

    /// The `unsettled` messages whose verdicts the goal may still need.
    fn missing(&self, unsettled: &OffsetSet, goal: Goal) -> OffsetSet {
        let end = match goal {
            Goal::First => self.searched.clone().without(&self.passed).first().unwrap_or(END),
            Goal::Before(end) => end,
        };
        unsettled.clone().within(&(Offset::ZERO..end)).without(&self.searched)
    }

    /// Adds further verdicts, and returns the size of all.
    fn merge(&mut self, new: &Self) -> usize {
        let mut bytes = 0;
        for (offsets, new) in
            [(&mut self.searched, &new.searched), (&mut self.passed, &new.passed), (&mut self.failed, &new.failed)]
        {
            // Compressing takes time for the whole set, so it is done once for each block of 65,536 offsets.
            let block = |offsets: &OffsetSet| offsets.last().map(|last| last.get() >> 16);
            let begins_block = block(new) > block(offsets);
            *offsets |= new;
            if begins_block {
                offsets.compress();
            }
            bytes += offsets.bytes();
        }
        bytes
    }
}

impl VerdictSearch {
    async fn run(mut self) {
        while let Some(from) = self.rest.first() {
            let Some(verdicts) = self.verdicts.upgrade() else { return };
            let new = match self.evaluate_from(from, &verdicts.selector).await {
                Ok(new) => new,
                // Retention has removed the messages, or the tier doesn't answer. The next call resumes the search.
                Err(error) => return debug!(partition = self.partition.label(), why = error.message(), "search ended"),
            };

            let bytes = verdicts.found.lock().merge(&new);
            let is_done = match self.goal {
                Goal::First => new.passed.len() < new.searched.len(),
                Goal::Before(_) => bytes > self.bytes_max,
            };
            if is_done {
                return;
            }
        }
    }

    /// Evaluates the filter for the next messages, and removes them from `rest`.
    async fn evaluate_from(&mut self, from: Offset, selector: &Selector) -> Result<FoundVerdicts, ApiError> {
        let is_local = from >= self.group.records().local_start();
        let _permit = if is_local { &self.searchers.local } else { &self.searchers.tier }.acquire().await;
        let is_dense = self.rest.nth(1).is_some_and(|next| next.get() - from.get() < ADJACENT_OFFSETS);
        let stored = self.group.read(from, if is_dense { DISPATCH_READ_BYTES } else { 1 }).await;
        let stored = stored.map_err(|error| ApiError::from_read(error, &self.partition.label()))?;

        let mut new = FoundVerdicts::default();
        for batch in &stored {
            for (offset, record) in records(batch, self.partition.id)? {
                if !self.rest.contains(offset) {
                    continue;
                }
                new.searched.insert(offset);
                match selector.verdict(&self.partition, offset, &record).await {
                    Verdict::Take => {}
                    Verdict::Pass => new.passed.insert(offset),
                    // A dispatcher settles an expired message, and doesn't stop at it.
                    Verdict::Failed(_) if (1..=self.began_ms).contains(&record.options.expire_at_ms) => {}
                    Verdict::Failed(_) => new.failed.insert(offset),
                }
            }
        }
        // An empty read means that a rewrite has removed all further messages.
        self.rest.remove_before(stored.last().map_or(END, |last| last.end_offset().max(from.next())));
        Ok(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(offsets: &[u64]) -> OffsetSet {
        offsets.iter().map(|offset| Offset::new(*offset)..Offset::new(offset + 1)).collect()
    }

    #[test]
    fn search_for_the_first_owed_message_ends_at_one_that_is_taken_or_has_failed() {
        let unsettled = set(&[1, 2, 3, 4, 5]);
        let mut found = FoundVerdicts { searched: set(&[2, 3]), passed: set(&[2]), failed: set(&[3]) };
        assert_eq!(found.missing(&unsettled, Goal::First), set(&[1]));
        assert_eq!(found.missing(&unsettled, Goal::Before(Offset::new(5))), set(&[1, 4]));

        let unsettled = set(&[2, 4, 5]);
        found.retain(&unsettled);
        assert_eq!(found.missing(&unsettled, Goal::First), set(&[4, 5]));
    }
}
