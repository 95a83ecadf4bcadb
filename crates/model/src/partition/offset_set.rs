//! [`OffsetSet`]: a compressed set of offsets, and [`OffsetFilter`], which selects offsets by such a set.

use std::ops::{BitAndAssign, BitOrAssign, Range, SubAssign};

use roaring::RoaringTreemap;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Payload;
use crate::ids::Offset;

/// A set of offsets. It takes about a bit per offset at worst, and a few bytes per 65,536 consecutive offsets. A
/// [gap](super::gaps) can have up to 2^62 offsets, so never insert a range that may span one.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OffsetSet(RoaringTreemap);

impl Eq for OffsetSet {}

fn numbers(range: &Range<Offset>) -> Range<u64> {
    range.start.get()..range.end.get().max(range.start.get())
}

impl OffsetSet {
    /// Whether the set has an offset.
    pub fn contains(&self, offset: Offset) -> bool {
        self.0.contains(offset.get())
    }

    /// Number of offsets.
    pub fn len(&self) -> u64 {
        self.0.len()
    }

    /// Whether the set has no offset.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Number of offsets within a range.
    pub fn count(&self, range: &Range<Offset>) -> u64 {
        if range.is_empty() { 0 } else { self.0.range_cardinality(numbers(range)) }
    }

    /// The lowest offset.
    pub fn first(&self) -> Option<Offset> {
        self.0.min().map(Offset::new)
    }

    /// The highest offset.
    pub fn last(&self) -> Option<Offset> {
        self.0.max().map(Offset::new)
    }

    /// The offset that has `rank` lower ones before it.
    pub fn nth(&self, rank: u64) -> Option<Offset> {
        self.0.select(rank).map(Offset::new)
    }

    /// The size of the encoded set.
    pub fn bytes(&self) -> usize {
        self.0.serialized_size()
    }

    /// Adds an offset.
    pub fn insert(&mut self, offset: Offset) {
        self.0.insert(offset.get());
    }

    /// Adds consecutive offsets.
    pub fn insert_range(&mut self, range: &Range<Offset>) {
        if !range.is_empty() {
            self.0.insert_range(numbers(range));
        }
    }

    /// Removes consecutive offsets.
    pub fn remove_range(&mut self, range: &Range<Offset>) {
        if self.count(range) > 0 {
            self.0.remove_range(numbers(range));
        }
    }

    /// Removes the offsets before `end`.
    pub fn remove_before(&mut self, end: Offset) {
        self.remove_range(&(Offset::ZERO..end));
    }

    /// The part of the set within a range.
    #[must_use]
    pub fn within(mut self, range: &Range<Offset>) -> Self {
        self.remove_before(range.start);
        self.0.remove_range(range.end.get()..);
        self
    }

    /// The set without the offsets of another.
    #[must_use]
    pub fn without(mut self, other: &Self) -> Self {
        self -= other;
        self
    }

    /// Stores consecutive offsets as runs, wherever that is smaller.
    pub fn compress(&mut self) {
        self.0.optimize();
    }

    /// The runs of consecutive offsets within a range, in order. Two runs may touch.
    pub fn runs(&self, range: Range<Offset>) -> impl Iterator<Item = Range<Offset>> {
        let Range { start, end } = numbers(&range);
        let parts = self.0.bitmaps().filter_map(move |(high, bitmap)| {
            let base = u64::from(high) << 32;
            let mut rest = bitmap.range(u32::try_from(start.saturating_sub(base)).ok()?..);
            let runs = std::iter::from_fn(move || rest.next_range());
            Some(runs.map(move |run| base + u64::from(*run.start())..(base + u64::from(*run.end())).saturating_add(1)))
        });
        let runs = parts.flatten().take_while(move |run| run.start < end);
        runs.map(move |run| Offset::new(run.start)..Offset::new(run.end.min(end)))
    }

    /// The parts of a range that aren't in the set, in order.
    pub fn gaps(&self, range: Range<Offset>) -> impl Iterator<Item = Range<Offset>> {
        let mut from = range.start;
        let runs = self.runs(range.clone()).chain(std::iter::once(range.end..range.end));
        runs.map(move |run| std::mem::replace(&mut from, run.end)..run.start).filter(|gap| !gap.is_empty())
    }
}

impl From<OffsetSet> for RoaringTreemap {
    fn from(set: OffsetSet) -> Self {
        set.0
    }
}

impl FromIterator<Range<Offset>> for OffsetSet {
    fn from_iter<I: IntoIterator<Item = Range<Offset>>>(ranges: I) -> Self {
        let mut set = Self::default();
        ranges.into_iter().for_each(|range| set.insert_range(&range));
        set
    }
}

impl BitOrAssign<&Self> for OffsetSet {
    fn bitor_assign(&mut self, other: &Self) {
        self.0 |= &other.0;
    }
}

impl BitAndAssign<&Self> for OffsetSet {
    fn bitand_assign(&mut self, other: &Self) {
        self.0 &= &other.0;
    }
}

impl SubAssign<&Self> for OffsetSet {
    fn sub_assign(&mut self, other: &Self) {
        self.0 -= &other.0;
    }
}

/// Encodes Roaring's portable format. Equal sets get equal bytes, however they were built.
impl Serialize for OffsetSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let parts = self.0.bitmaps().filter(|(_, bitmap)| !bitmap.is_empty()).map(|(high, bitmap)| {
            let mut bitmap = bitmap.clone();
            bitmap.remove_run_compression();
            bitmap.optimize();
            (high, bitmap)
        });
        let mut bytes = Vec::new();
        RoaringTreemap::from_bitmaps(parts).serialize_into(&mut bytes).map_err(serde::ser::Error::custom)?;
        Payload(bytes.into()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for OffsetSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Payload(bytes) = Payload::deserialize(deserializer)?;
        let decoded = RoaringTreemap::deserialize_from(&bytes[..]).map_err(D::Error::custom)?;
        let parts = decoded.bitmaps().filter(|(_, bitmap)| !bitmap.is_empty());
        Ok(Self(RoaringTreemap::from_bitmaps(parts.map(|(high, bitmap)| (high, bitmap.clone())))))
    }
}

/// Skips some offsets of a range. The default skips none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetFilter {
    /// No offset outside this range is skipped.
    pub range: Range<Offset>,
    /// Offsets within the range.
    pub listed: OffsetSet,
    /// Whether the listed offsets are skipped. If not, all other offsets of the range are skipped.
    pub skips_listed: bool,
}

impl OffsetFilter {
    /// Whether an offset is skipped.
    pub fn skips(&self, offset: Offset) -> bool {
        self.range.contains(&offset) && self.listed.contains(offset) == self.skips_listed
    }

    /// The parts of `range` that aren't skipped, in order.
    pub fn kept(&self, range: Range<Offset>) -> impl Iterator<Item = Range<Offset>> {
        let clamped = |offset: Offset| offset.max(range.start).min(range.end);
        let inner = clamped(self.range.start)..clamped(self.range.end.max(self.range.start));
        let before = range.start..inner.start;
        let after = inner.end..range.end;
        let gaps = self.skips_listed.then(|| self.listed.gaps(inner.clone())).into_iter().flatten();
        let runs = (!self.skips_listed).then(|| self.listed.runs(inner)).into_iter().flatten();
        std::iter::once(before).chain(gaps).chain(runs).chain(std::iter::once(after)).filter(|it| !it.is_empty())
    }

    /// The first offset from `offset` on that isn't skipped.
    pub fn first_kept(&self, offset: Offset) -> Offset {
        if !self.skips(offset) {
            return offset;
        }
        self.kept(offset..self.range.end).next().map_or(self.range.end, |kept| kept.start)
    }

    /// Removes the skipped offsets from a set.
    pub fn apply(&self, set: &mut OffsetSet) {
        if self.skips_listed {
            *set -= &self.listed;
        } else if set.count(&self.range) > 0 {
            let skipped = set.clone().within(&self.range).without(&self.listed);
            *set -= &skipped;
        }
    }

    /// The encoded size of the listed offsets, which is equal on all replicas. The size in memory depends on whether a
    /// replica has restored a checkpoint.
    pub(super) fn encoded_bytes(&self) -> usize {
        crate::codec::encode(0, &self.listed).len()
    }

    /// Forgets the offsets before `start`.
    pub fn trim_to(&mut self, start: Offset) {
        self.listed.remove_before(start);
        self.range.start = self.range.start.max(start).min(self.range.end);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeSet;

    use proptest::prelude::{any, prop_assert_eq, proptest};

    use super::*;
    use crate::codec;

    /// The offsets of the tests cross the boundary between two of Roaring's bitmaps.
    const BASE: u64 = (1 << 32) - 40;

    fn range(start: u64, end: u64) -> Range<Offset> {
        Offset::new(BASE + start)..Offset::new(BASE + end)
    }

    fn listed(ranges: impl Iterator<Item = Range<Offset>>) -> Vec<u64> {
        ranges.flat_map(|it| it.start.get() - BASE..it.end.get() - BASE).collect()
    }

    proptest! {
        #[test]
        fn an_offset_filter_behaves_like_a_plain_set_of_offsets(
            runs in proptest::collection::vec((10_u64..70, 0_u64..8), 0..20),
            (from, length) in (0_u64..90, 0_u64..90),
            skips_listed in any::<bool>(),
        ) {
            let plain: BTreeSet<u64> = runs.iter().flat_map(|(start, length)| *start..start + length).collect();
            let set: OffsetSet = runs.iter().map(|(start, length)| range(*start, start + length)).collect();
            let one_by_one: OffsetSet = plain.iter().map(|it| range(*it, it + 1)).collect();
            let encoded = codec::encode(1, &set);
            prop_assert_eq!(&encoded, &codec::encode(1, &one_by_one));
            prop_assert_eq!(&codec::decode::<OffsetSet>("set", 1, 1 << 20, &encoded).unwrap(), &set);

            let filter = OffsetFilter { range: range(10, 80), listed: set, skips_listed };
            let is_kept = |it: &u64| !(10..80).contains(it) || plain.contains(it) != skips_listed;
            let expected: Vec<u64> = (from..from + length).filter(is_kept).collect();
            prop_assert_eq!(&listed(filter.kept(range(from, from + length))), &expected);
            let mut all = OffsetSet::from_iter([range(from, from + length)]);
            filter.apply(&mut all);
            prop_assert_eq!(listed(all.runs(range(0, 200))), expected);
            prop_assert_eq!(Some(filter.first_kept(Offset::new(BASE + from)).get() - BASE), (from..).find(is_kept));
        }
    }
}
