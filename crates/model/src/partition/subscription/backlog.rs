//! Backlog statistics of a subscription in one partition.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{DeliveryCounters, Lane, LanePosition, SubscriptionState, Subscriptions};
use crate::ids::{Offset, SubscriptionId};
use crate::partition::{Deleted, PartitionMachine};

/// Inclusive upper limits of the histogram buckets in [`BacklogStats::attempts`].
pub const ATTEMPTS_BUCKETS: [u32; 8] = [1, 2, 5, 10, 20, 50, 100, u32::MAX];

/// The statistics of one subscription in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BacklogStats {
    /// Number of unsettled messages in the log, including those in flight or awaiting retry.
    pub backlog: u64,
    /// Offset of the oldest unsettled message.
    pub oldest: Option<Offset>,
    /// Number of messages in retry backoff.
    pub delayed: u64,
    /// Histogram of the unsettled messages that have failed, by their number of attempts.
    pub attempts: BTreeMap<u32, u64>,
    /// Dead letters that aren't published yet.
    pub dead_letters_waiting: u64,
    /// The subscription's cumulative counters.
    pub tally: DeliveryCounters,
}

impl PartitionMachine {
    /// Computes a subscription's statistics over the whole log. Unlike [`SubscriptionState::standing`], this also
    /// leaves out the dead letters of deleted messages that the log start has passed.
    pub fn standing_of(&self, state: &SubscriptionState, now_ms: u64) -> BacklogStats {
        let mut standing = state.standing(self.log_start()..self.stable_offset(), self.deleted(), now_ms);
        let deleted = state.outbox.letters().filter(|(_, letter)| self.was_deleted_before_trim(letter.offset));
        standing.dead_letters_waiting -= deleted.count() as u64;
        standing
    }
}

impl SubscriptionState {
    /// Computes the statistics over the offsets in `log`. Deleted messages count in no figure, although their retries
    /// and dead letters stay in the state until a dispatcher drops them.
    pub fn standing(&self, log: Range<Offset>, deleted: &Deleted, now_ms: u64) -> BacklogStats {
        // A dead letter whose message retention has removed still counts as waiting, until the leader drops it as lost.
        let is_deleted = |offset: Offset| offset >= log.start && deleted.contains(offset);
        let letters = self.outbox.letters().filter(|(_, letter)| !is_deleted(letter.offset));
        let mut standing =
            BacklogStats { dead_letters_waiting: letters.count() as u64, tally: self.tally, ..BacklogStats::default() };
        for range in self.unsettled(log.clone(), deleted) {
            standing.backlog += range.end.checked_since(range.start).unwrap_or_default();
            standing.oldest.get_or_insert(range.start);
        }

        let failed =
            self.retries.iter().filter(|(position, retry)| retry.attempts > 0 && !is_deleted(position.offset()));
        for (_, retry) in failed {
            standing.delayed += u64::from(retry.due_ms > now_ms);
            let bucket = ATTEMPTS_BUCKETS.into_iter().find(|limit| retry.attempts <= *limit);
            *standing.attempts.entry(bucket.unwrap_or(u32::MAX)).or_default() += 1;
        }
        standing
    }

    /// The unsettled offset ranges of [`Lane::LOG`], in order, without deleted messages. Messages with a priority or a
    /// delivery time count as settled here once they were read, because their own priority lanes track them.
    pub fn unsettled(&self, log: Range<Offset>, deleted: &Deleted) -> impl Iterator<Item = Range<Offset>> {
        let from = log.start.max(self.start);
        let gaps: Vec<Range<LanePosition>> = match self.lanes.get(&Lane::LOG) {
            Some(settled) => settled.gaps(LanePosition::at(from)..LanePosition::at(log.end)).collect(),
            None => vec![LanePosition::at(from)..LanePosition::at(log.end)],
        };
        let wanted = gaps.into_iter().flat_map(|gap| self.unskipped(gap.start.offset..gap.end.offset));
        wanted.flat_map(|offsets| deleted.kept(offsets))
    }

    /// The parts of a range of offsets that remain without the [skipped](Self::skipped) messages.
    pub(super) fn unskipped(&self, offsets: Range<Offset>) -> impl Iterator<Item = Range<Offset>> {
        let whole = self.skipped.is_none().then(|| offsets.clone());
        whole.into_iter().chain(self.skipped.iter().flat_map(move |skipped| skipped.kept(offsets.clone())))
    }
}

impl Subscriptions {
    /// The subscriptions with dead letters that aren't published yet.
    pub fn with_unsent_letters(&self) -> impl Iterator<Item = SubscriptionId> {
        self.states.iter().filter(|(_, state)| !state.outbox.is_empty()).map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::subscription::{DeadLetter, Position, Retry, Settled, Settlement};

    fn at(offset: u64) -> LanePosition {
        LanePosition::at(Offset::new(offset))
    }

    fn log(start: u64, end: u64) -> Range<Offset> {
        Offset::new(start)..Offset::new(end)
    }

    fn retry(attempts: u32, due_ms: u64) -> Retry {
        Retry { attempts, due_ms, first_delivered_ms: 0, bytes: 1, expires_ms: 0, key: None, error: String::new() }
    }

    /// Of offsets 2 to 9: 2 and 3 are acknowledged, 5 is a dead letter, 6 and 7 have failed attempts.
    fn state() -> SubscriptionState {
        let mut state = SubscriptionState::new(Offset::new(2));
        let mut settled = Settled::default();
        settled.insert(at(2)..at(4));
        let letter = DeadLetter {
            offset: Offset::new(5),
            attempts: 3,
            first_delivered_ms: 0,
            returned_ms: 0,
            error: String::new(),
        };
        state.settle(Settlement {
            subscription: SubscriptionId::new(1),
            generation: 1,
            settled: BTreeMap::from([(Lane::LOG, settled)]),
            retries: vec![(Position::at(Offset::new(6)), retry(2, 50)), (Position::at(Offset::new(7)), retry(101, 9))],
            dead: vec![(Position::at(Offset::new(5)), letter)],
            acknowledged: 2,
            expired: 0,
        });
        state
    }

    #[test]
    fn backlog_counts_undelivered_messages_and_retries() {
        let standing = state().standing(log(0, 10), &Deleted::default(), 10);
        let expected = BacklogStats {
            backlog: 5,
            oldest: Some(Offset::new(4)),
            delayed: 1,
            attempts: BTreeMap::from([(2, 1), (u32::MAX, 1)]),
            dead_letters_waiting: 1,
            tally: DeliveryCounters { returned: 2, ..DeliveryCounters::default() },
        };
        assert_eq!(standing, expected);
    }

    #[test]
    fn backlog_excludes_deleted_messages() {
        let mut deleted = Deleted::default();
        assert_eq!(deleted.delete([Offset::new(3)..Offset::new(5), Offset::new(8)..Offset::new(9)], log(0, 10)), Ok(3));
        let standing = state().standing(log(0, 10), &deleted, 0);
        assert_eq!((standing.backlog, standing.oldest), (3, Some(Offset::new(6))));
    }

    #[test]
    fn a_deleted_message_counts_neither_as_a_retry_nor_as_an_unpublished_dead_letter() {
        let mut deleted = Deleted::default();
        assert_eq!(deleted.delete([log(5, 7)], log(0, 10)), Ok(2));

        let standing = state().standing(log(0, 10), &deleted, 10);
        assert_eq!((standing.delayed, standing.dead_letters_waiting), (0, 0));
        assert_eq!(standing.attempts, BTreeMap::from([(u32::MAX, 1)]));
    }

    #[test]
    fn backlog_counts_only_offsets_within_the_log() {
        let backlog = |log: Range<Offset>| {
            let standing = state().standing(log, &Deleted::default(), 0);
            (standing.backlog, standing.oldest.map(Offset::get))
        };
        assert_eq!(backlog(log(0, 4)), (0, None), "all is settled");
        assert_eq!(backlog(log(5, 10)), (4, Some(6)), "retention was faster");
        assert_eq!(backlog(log(10, 10)), (0, None));
        assert_eq!(backlog(log(0, 1)), (0, None), "it begins behind the end");
    }
}
