//! [`TimedOffsets`]: offsets with an approximate time each.

use serde::{Deserialize, Serialize};

use crate::partition::OffsetSet;

/// The most batches that are kept. Each offset gets the time of the latest addition to its batch. That is later than
/// its own time by at most about a 16th of the period that all batches cover.
const BATCHES_MAX: usize = 32;

/// Offsets in batches, in the order in which they were added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimedOffsets {
    batches: Vec<Batch>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Batch {
    first_ms: u64,
    last_ms: u64,
    offsets: OffsetSet,
}

impl TimedOffsets {
    /// Each batch with the time of its latest offset.
    pub fn batches(&self) -> impl Iterator<Item = (u64, &OffsetSet)> {
        self.batches.iter().map(|batch| (batch.last_ms, &batch.offsets))
    }

    /// The offsets of the batches whose time `is_selected` accepts.
    pub fn selected(&self, is_selected: impl Fn(u64) -> bool) -> OffsetSet {
        let mut all = OffsetSet::default();
        self.batches().filter(|(time_ms, _)| is_selected(*time_ms)).for_each(|(_, offsets)| all |= offsets);
        all
    }

    pub(super) fn bytes(&self) -> usize {
        self.batches().map(|(_, offsets)| offsets.bytes()).sum()
    }

    /// Adds a batch. If there are too many, joins the two adjacent ones that cover the least time.
    pub(super) fn add(&mut self, time_ms: u64, offsets: OffsetSet) {
        if offsets.is_empty() {
            return;
        }
        self.batches.push(Batch { first_ms: time_ms, last_ms: time_ms, offsets });
        let spans = self.batches.windows(2).map(|two| two[1].last_ms.abs_diff(two[0].first_ms));
        let closest = spans.enumerate().min_by_key(|(_, span)| *span).map(|(position, _)| position);
        if let Some(position) = closest.filter(|_| self.batches.len() > BATCHES_MAX) {
            let later = self.batches.remove(position + 1);
            let joined = &mut self.batches[position];
            joined.last_ms = joined.last_ms.max(later.last_ms);
            joined.offsets |= &later.offsets;
            joined.offsets.compress();
        }
    }

    /// Changes the offsets of every batch, and drops the empty ones.
    pub(super) fn change(&mut self, change: impl Fn(&mut OffsetSet)) {
        self.batches.iter_mut().for_each(|batch| change(&mut batch.offsets));
        self.batches.retain(|batch| !batch.offsets.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Offset;

    #[test]
    fn joining_batches_never_makes_an_offsets_time_earlier_and_only_slightly_later() {
        let mut timed = TimedOffsets::default();
        for second in 0..3_600 {
            timed.add(second * 1_000, OffsetSet::from_iter([Offset::new(second)..Offset::new(second + 1)]));
        }
        assert_eq!((timed.batches().count(), timed.selected(|_| true).len()), (BATCHES_MAX, 3_600));
        for (time_ms, offsets) in timed.batches() {
            let [first, last] = [offsets.first(), offsets.last()].map(|it| it.unwrap_or_default().get() * 1_000);
            assert!(last <= time_ms && time_ms - first <= 3_600_000 / 16, "{first} to {last} have {time_ms}");
        }
    }
}
