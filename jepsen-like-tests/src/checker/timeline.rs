//! [`Timeline`]: acknowledged publishes, indexed so that judging a read doesn't scan the whole history.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Operations;

/// The acknowledged publishes of one partition. Times are positions in the history.
#[derive(Default)]
pub(super) struct Timeline<'a> {
    /// Sorted by offset.
    publishes: Vec<Acknowledged<'a>>,
    /// The time of each acknowledgement, with the highest offset acknowledged until then. Sorted by time.
    highest: Vec<(usize, u64)>,
    /// The time at which each publish began, with the lowest offset of it and all later ones. Sorted by time.
    lowest: Vec<(usize, u64)>,
}

pub(super) struct Acknowledged<'a> {
    pub(super) message: &'a str,
    pub(super) offset: u64,
    /// The time of the acknowledgement.
    pub(super) at: usize,
}

impl<'a> Timeline<'a> {
    pub(super) fn by_partition(operations: &Operations<'a>) -> BTreeMap<u32, Self> {
        let mut timelines = BTreeMap::<u32, Self>::new();
        for (message, publish, offset) in operations.acknowledged() {
            let Some(end) = publish.end else { continue };
            let timeline = timelines.entry(publish.partition).or_default();
            timeline.publishes.push(Acknowledged { message, offset, at: end.at });
            timeline.highest.push((end.at, offset));
            timeline.lowest.push((publish.began, offset));
        }
        timelines.values_mut().for_each(Self::index);
        timelines
    }

    fn index(&mut self) {
        self.publishes.sort_by_key(|publish| publish.offset);
        self.highest.sort_unstable();
        self.lowest.sort_unstable();
        let mut highest = 0;
        let mut lowest = u64::MAX;
        for (_, offset) in &mut self.highest {
            highest = highest.max(*offset);
            *offset = highest;
        }
        for (_, offset) in self.lowest.iter_mut().rev() {
            lowest = lowest.min(*offset);
            *offset = lowest;
        }
    }

    /// One more than the highest offset acknowledged before `time`; 0 if there is none.
    pub(super) fn end_before(&self, time: usize) -> u64 {
        let before = self.highest.partition_point(|(at, _)| *at < time);
        self.highest[..before].last().map_or(0, |(_, offset)| offset + 1)
    }

    /// The lowest offset of the publishes that began after `time`.
    pub(super) fn lowest_after(&self, time: usize) -> Option<u64> {
        let after = self.lowest.partition_point(|(began, _)| *began <= time);
        self.lowest.get(after).map(|(_, offset)| *offset)
    }

    pub(super) fn within(&self, offsets: Range<u64>) -> impl Iterator<Item = &Acknowledged<'a>> {
        let first = self.publishes.partition_point(|publish| publish.offset < offsets.start);
        self.publishes[first..].iter().take_while(move |publish| publish.offset < offsets.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::operations::{End, Publish};
    use crate::history::{DeliveryOptions, Phase};

    /// Publishes overlap, and their offsets are random and may repeat, as in the history of a broken broker.
    #[test]
    fn timeline_queries_match_a_linear_scan() {
        let terms = DeliveryOptions::default();
        let names = (0..40).map(|number| format!("m{number}")).collect::<Vec<_>>();
        for seed in 0..50 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut operations = Operations::default();
            for name in &names {
                let began = random.usize(..50);
                let partition = random.u32(..2);
                let offset = Some(random.u64(..20));
                let phase = if random.u8(..4) == 0 { Phase::Unknown } else { Phase::Ok };
                let end = Some(End { at: began + random.usize(1..50), at_ms: 0, phase });
                let publish = Publish { process: "a", partition, terms: &terms, began, began_ms: 0, end, offset };
                operations.publishes.insert(name, publish);
            }
            let timeline = &Timeline::by_partition(&operations)[&0];
            let offsets = |wanted: &dyn Fn(usize, usize) -> bool| {
                let all = operations.acknowledged().filter(|(_, publish, _)| publish.partition == 0);
                let wanted = all.filter(|(_, publish, _)| publish.end.is_some_and(|end| wanted(publish.began, end.at)));
                wanted.map(|(_, _, offset)| offset).collect::<Vec<u64>>()
            };
            for time in 0..100 {
                let highest = offsets(&|_, ended| ended < time).into_iter().max();
                assert_eq!(timeline.end_before(time), highest.map_or(0, |offset| offset + 1), "seed {seed}");
                let lowest = offsets(&|began, _| began > time).into_iter().min();
                assert_eq!(timeline.lowest_after(time), lowest, "seed {seed}");
            }
            let range = random.u64(..20)..random.u64(..21);
            let scanned = offsets(&|_, _| true).into_iter().filter(|offset| range.contains(offset)).count();
            assert_eq!(timeline.within(range).count(), scanned, "seed {seed}");
        }
    }
}
