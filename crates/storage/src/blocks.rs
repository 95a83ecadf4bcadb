//! The index of blocks (docs/design/rewrites.md). A *rewrite*, such as a compaction, copies the records that it keeps
//! into new log entries, called *blocks*. Imports bring blocks too. This index says which log entry has the copy of an
//! offset's record, and which offsets have no record.
//!
//! Each replica builds the index while it applies the log, keeps it in memory, and stores a row for each block. A
//! record takes at most two bytes of memory if the offsets of its neighbours are near.

mod rows;
mod tiered;

use std::ops::Range;

use quorate_model::partition::block::BlockSummary;
use quorate_model::partition::rewrite::{Generation, IMPORTED};
use quorate_model::{IndexBlock, Offset};
use roaring::RoaringTreemap;

pub use self::rows::SharedBlocks;

/// The blocks of one replica.
#[derive(Default)]
pub struct BlockIndex {
    /// The last finished rewrite. Readers get its copies instead of the original records.
    generation: Generation,
    /// The blocks of that rewrite, followed by the imported blocks.
    blocks: Blocks,
    /// The ranges of offsets in which only the records in `blocks` exist. They are in ascending order, and don't touch.
    covered: Vec<Range<Offset>>,
    /// The blocks of the rewrite that is running.
    running: Blocks,
    /// The offsets before the local start, which have moved to the tier. For them, `blocks` and `covered` are ignored.
    pub(crate) tiered: tiered::Tiered,
}

/// Blocks in the order of their offsets.
#[derive(Default)]
struct Blocks(Vec<LocatedBlock>);

struct LocatedBlock {
    offsets: Range<Offset>,
    index: u64,
    max_timestamp_ms: u64,
    records: RoaringTreemap,
    /// The number of records in this block and all earlier ones.
    total: u64,
}

/// The location of the records from an offset on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    /// The records are in the log entries that first appended them.
    Appended,
    /// The records are in a block: the index of its log entry, and the offsets that it covers.
    Block(u64, Range<Offset>),
    /// There are no records until this offset.
    Absent(Offset),
    /// The records have moved to the tier.
    Tier,
}

impl Blocks {
    fn push(&mut self, index: u64, summary: &BlockSummary) {
        let mut records = RoaringTreemap::new();
        for run in summary.runs() {
            // The bitmap stores a range as a run, which takes twice the memory of a single value. So a range of one
            // offset is inserted as a value.
            match run.end.get() - run.start.get() {
                1 => _ = records.insert(run.start.get()),
                _ => _ = records.insert_range(run.start.get()..run.end.get()),
            }
        }
        let total = self.0.last().map_or(0, |last| last.total) + summary.count();
        let offsets = summary.offsets.clone();
        let max_timestamp_ms = summary.max_timestamp_ms;
        // The bitmap is cloned to drop its spare capacity.
        self.0.push(LocatedBlock { offsets, index, max_timestamp_ms, records: records.clone(), total });
    }

    /// The blocks that end after `offset`.
    fn from(&self, offset: Offset) -> &[LocatedBlock] {
        &self.0[self.0.partition_point(|block| block.offsets.end <= offset)..]
    }

    /// The number of records before `offset`, including those of blocks that were trimmed. Only the difference between
    /// two ranks is meaningful.
    fn rank(&self, offset: Offset) -> u64 {
        match self.from(offset).first() {
            Some(block) => block.total - block.records.range_cardinality(offset.get()..),
            None => self.0.last().map_or(0, |last| last.total),
        }
    }

    /// The offsets of the records in `range`.
    fn records(&self, range: Range<Offset>) -> impl Iterator<Item = u64> {
        let blocks = self.from(range.start).iter().take_while(move |block| block.offsets.start < range.end);
        blocks.flat_map(move |block| {
            let mut records = block.records.iter();
            records.advance_to(range.start.get());
            records.take_while(move |offset| *offset < range.end.get())
        })
    }
}

impl BlockIndex {
    /// The log index that identifies the last finished rewrite, whose copies readers get.
    pub fn generation(&self) -> u64 {
        self.generation.index
    }

    /// The offset before which records are in the tier.
    pub fn local_start(&self) -> Offset {
        self.tiered.state.local_start
    }

    /// The tier's version, and the number of offsets there that are known to be absent.
    pub fn tier_counters(&self) -> (u64, u64) {
        (self.tiered.state.version, self.tiered.absent_total())
    }

    fn add(&mut self, generation: u64, index: u64, summary: &BlockSummary) {
        if generation != IMPORTED {
            return self.running.push(index, summary);
        }
        self.blocks.push(index, summary);
        self.cover(summary.offsets.clone());
    }

    fn cover(&mut self, offsets: Range<Offset>) {
        let adjacent = self.covered.pop_if(|last| last.end == offsets.start);
        self.covered
            .extend(Some(adjacent.map_or(offsets.start, |it| it.start)..offsets.end).filter(|it| !it.is_empty()));
    }

    /// Switches to a finished rewrite: its blocks replace all blocks before its end.
    fn finish(&mut self, generation: Generation) {
        let old = std::mem::replace(&mut self.blocks, std::mem::take(&mut self.running));
        self.generation = generation;
        self.covered = Vec::new();
        self.cover(Offset::ZERO..generation.end);
        for mut block in old.0.into_iter().filter(|block| block.offsets.start >= generation.end) {
            block.total = self.blocks.0.last().map_or(0, |last| last.total) + block.records.len();
            self.cover(block.offsets.clone());
            self.blocks.0.push(block);
        }
    }

    /// Drops the blocks that end at or before `log_start`. Returns whether there were any.
    fn trim_to(&mut self, log_start: Offset) -> bool {
        let count = self.blocks.0.len() - self.blocks.from(log_start).len();
        self.blocks.0.drain(..count);
        let passed = self.covered.partition_point(|range| range.end <= log_start);
        self.covered.drain(..passed.saturating_sub(1));
        count > 0
    }

    /// The covered ranges that end after `offset`.
    fn covered_from(&self, offset: Offset) -> &[Range<Offset>] {
        &self.covered[self.covered.partition_point(|range| range.end <= offset)..]
    }

    /// The parts of `range` that blocks cover.
    fn covered_in(&self, range: Range<Offset>) -> impl Iterator<Item = Range<Offset>> {
        let range = range.start.max(self.local_start())..range.end;
        let overlapping = self.covered_from(range.start).iter().take_while(move |it| it.start < range.end);
        overlapping.map(move |it| it.start.max(range.start)..it.end.min(range.end)).filter(|it| !it.is_empty())
    }

    pub(crate) fn locate(&self, offset: Offset) -> Location {
        if offset < self.local_start() {
            return Location::Tier;
        }
        let Some(covered) = self.covered_from(offset).first().filter(|it| it.start <= offset) else {
            return Location::Appended;
        };
        match self.blocks.from(offset).first().filter(|block| block.offsets.start < covered.end) {
            Some(block) if block.offsets.start <= offset => Location::Block(block.index, block.offsets.clone()),
            Some(block) => Location::Absent(block.offsets.start),
            None => Location::Absent(covered.end),
        }
    }

    /// The log entry and the offsets of the running rewrite's first block that ends after `offset`.
    pub(crate) fn locate_running(&self, offset: Offset) -> Option<(u64, Range<Offset>)> {
        self.running.from(offset).first().map(|block| (block.index, block.offsets.clone()))
    }

    /// The first offset from `offset` on that a rewrite hasn't removed.
    pub fn first_present(&self, offset: Offset) -> Offset {
        let absent = self.tiered.absent_in(offset..self.local_start()).next().filter(|it| it.start == offset);
        let offset = absent.map_or(offset, |it| it.end);
        if offset < self.local_start() {
            return offset;
        }
        match self.covered_from(offset).first().filter(|it| it.start <= offset) {
            Some(covered) => self.blocks.records(offset..covered.end).next().map_or(covered.end, Offset::new),
            None => offset,
        }
    }

    /// Counts the offsets in `range` that a rewrite has removed.
    pub fn count_absent(&self, range: Range<Offset>) -> u64 {
        let absent = |it: Range<Offset>| {
            (it.end.get() - it.start.get()) - (self.blocks.rank(it.end) - self.blocks.rank(it.start))
        };
        self.tiered.count_absent(&range) + self.covered_in(range).map(absent).sum::<u64>()
    }

    /// The parts of `range` that no rewrite has removed, in order.
    pub fn present(&self, range: Range<Offset>) -> Vec<Range<Offset>> {
        if self.count_absent(range.clone()) == 0 {
            return vec![range];
        }
        let mut parts = Vec::<Range<Offset>>::new();
        let mut from = range.start;
        let mut add = |part: Range<Offset>| match parts.last_mut() {
            Some(last) if last.end == part.start => last.end = part.end,
            _ => parts.extend((!part.is_empty()).then_some(part)),
        };
        for absent in self.tiered.absent_in(range.clone()) {
            add(std::mem::replace(&mut from, absent.end)..absent.start);
        }
        for covered in self.covered_in(range.clone()) {
            add(from..covered.start);
            from = covered.end;
            self.blocks.records(covered).map(Offset::new).for_each(|offset| add(offset..offset.next()));
        }
        add(from..range.end);
        parts
    }

    /// Describes the last rewrite's blocks from `offset` on as blocks of the offset index. Imported blocks are left
    /// out, because the offset index lists them itself.
    pub fn index_blocks(&self, offset: Offset) -> impl Iterator<Item = IndexBlock> {
        let copies = self.blocks.from(offset).iter().take_while(|block| block.offsets.start < self.generation.end);
        copies.map(|LocatedBlock { offsets, index, max_timestamp_ms, .. }| IndexBlock {
            end_offset: offsets.end,
            max_timestamp_ms: *max_timestamp_ms,
            ..IndexBlock::empty(*index, offsets.start)
        })
    }

    /// The offset from which the offset index has rows. Earlier records are in a rewrite's blocks or in the tier.
    pub fn copies_end(&self) -> Offset {
        self.generation.end.max(self.local_start())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use quorate_model::partition::Payload;
    use quorate_model::partition::block::{BlockBuilder, CopiedBatch};
    use quorate_model::{PartitionId, Record, TopicId};

    use super::*;

    fn summary(offsets: Range<u64>, records: &BTreeSet<u64>) -> BlockSummary {
        let batch = Payload::of(PartitionId::new(TopicId::new(1), 0), [Record::default()]).unwrap().batch().unwrap();
        let mut block = BlockBuilder::new(Offset::new(offsets.start));
        for offset in records.range(offsets.clone()) {
            let base_offset = Offset::new(*offset);
            block.push(&CopiedBatch { base_offset, appended_ms: 0, released_ms: 0, batch: batch.clone() });
        }
        block.finish(Offset::new(offsets.end)).summary
    }

    proptest! {
        /// A rewrite covers 0 to 40, and imported blocks cover 50 to 70. The other offsets have their records.
        #[test]
        fn the_block_index_finds_the_same_present_offsets_as_a_plain_set(
            records in prop::collection::btree_set(0_u64..70, 0..50), from in 0_u64..80, length in 0_u64..80,
        ) {
            let mut index = BlockIndex::default();
            index.add(IMPORTED, 1, &summary(0..40, &(0..40).collect()));
            [0..15, 15..16, 16..40].into_iter().for_each(|offsets| index.add(5, 6, &summary(offsets, &records)));
            [50..60, 60..70].into_iter().for_each(|offsets| index.add(IMPORTED, 7, &summary(offsets, &records)));
            prop_assert_eq!(index.count_absent(Offset::ZERO..Offset::new(50)), 0, "copies count once they are complete");
            index.finish(Generation { index: 5, end: Offset::new(40) });

            let is_present = |offset: &u64| records.contains(offset) || (40..50).contains(offset) || *offset >= 70;
            let range = Offset::new(from)..Offset::new(from + length);
            let expected = (from..from + length).filter(is_present);
            let present = index.present(range.clone()).into_iter().flat_map(|it| it.start.get()..it.end.get());
            prop_assert_eq!(present.collect::<Vec<_>>(), expected.clone().collect::<Vec<_>>());
            prop_assert_eq!(index.count_absent(range.clone()), length - expected.count() as u64);
            prop_assert_eq!(Some(index.first_present(range.start).get()), (from..).find(is_present));
        }
    }
}
