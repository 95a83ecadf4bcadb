//! [`LaneBlocks`]: cached summaries of the index rows of messages with a priority or a delay, so that a large backlog
//! isn't read again for each count.
//!
//! A *lane* is a partition's messages of one priority, with or without a delay. A *block* is the summary of a range of
//! one lane's index rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use parking_lot::{Mutex, MutexGuard};
use quorate_model::partition::subscription::{Lane, LanePosition};
use quorate_model::{GroupId, Offset};

/// The most blocks that a node caches. A block takes about 150 bytes, and summarises up to 1,000 messages.
const BLOCKS_MAX: usize = 100_000;

/// A lane of a partition, and the term in which this node leads it.
pub(super) type LaneKey = (GroupId, u64, Lane);

/// The summary of consecutive rows.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rows {
    pub(super) count: u64,
    pub(super) first: LanePosition,
    pub(super) last: LanePosition,
    /// The row with the lowest offset.
    pub(super) lowest: LanePosition,
    highest: Offset,
}

/// The summary of all rows in a range of a lane's positions. The start of the range is the block's key in the cache.
#[derive(Clone, Copy, Debug)]
pub(super) struct Block {
    pub(super) rows: Rows,
    pub(super) end: LanePosition,
    /// Set if the range can still get more rows, because its messages aren't all released: the lane's end offset when
    /// the rows were read.
    pub(super) open_at: Option<Offset>,
}

#[derive(Default)]
pub(crate) struct LaneBlocks {
    /// The blocks of each lane, by the start of their range.
    blocks: Mutex<BTreeMap<LaneKey, BTreeMap<LanePosition, Block>>>,
    /// The lanes whose last count couldn't read all rows.
    incomplete: Mutex<BTreeSet<LaneKey>>,
}

impl Rows {
    pub(super) fn of(places: &[LanePosition]) -> Option<Self> {
        Some(Self {
            count: places.len() as u64,
            first: *places.first()?,
            last: *places.last()?,
            lowest: *places.iter().min_by_key(|it| it.offset)?,
            highest: places.iter().map(|it| it.offset).max()?,
        })
    }

    /// The smallest range that contains the offsets of all these rows.
    pub(super) fn offsets(&self) -> Range<Offset> {
        self.lowest.offset..self.highest.next()
    }
}

impl Block {
    /// Whether messages that were appended after the block was read may belong in its range.
    pub(super) fn is_outdated(&self, lane_end: Offset) -> bool {
        self.open_at.is_some_and(|then| then < lane_end)
    }
}

impl LaneBlocks {
    /// The block that starts at a position, and the start of the next block.
    pub(super) fn at(&self, lane: LaneKey, start: LanePosition) -> (Option<Block>, Option<LanePosition>) {
        let all = self.lock();
        let Some(blocks) = all.get(&lane) else { return (None, None) };
        (blocks.get(&start).copied(), blocks.range(start.next()..).next().map(|(start, _)| *start))
    }

    /// Stores a block, unless it overlaps another, or the node has [`BLOCKS_MAX`] blocks.
    pub(super) fn insert(&self, lane: LaneKey, start: LanePosition, block: Block) {
        let mut all = self.lock();
        let has_room = all.values().map(BTreeMap::len).sum::<usize>() < BLOCKS_MAX;
        let blocks = all.entry(lane).or_default();
        if has_room && blocks.range(..block.end).next_back().is_none_or(|(_, it)| it.end <= start) {
            blocks.insert(start, block);
        }
    }

    /// Drops the blocks whose messages retention has removed. Also drops up to `most` outdated blocks, the oldest
    /// first, so that their rows are read again.
    pub(super) fn expire(&self, lane: LaneKey, offsets: &Range<Offset>, most: usize) {
        let mut all = self.lock();
        let Some(blocks) = all.get_mut(&lane) else { return };
        blocks.retain(|_, block| block.rows.highest >= offsets.start);
        let outdated = blocks.iter().filter(|(_, block)| block.is_outdated(offsets.end));
        let mut outdated: Vec<_> = outdated.map(|(start, block)| (block.open_at, *start)).collect();
        outdated.sort_unstable();
        outdated.iter().take(most).for_each(|(_, start)| _ = blocks.remove(start));
    }

    /// Keeps the blocks of the partitions that this node still leads in the same term.
    pub(crate) fn retain(&self, led_term: impl Fn(GroupId) -> Option<u64>) {
        self.lock().retain(|(group, term, _), _| led_term(*group) == Some(*term));
        self.incomplete().retain(|(group, term, _)| led_term(*group) == Some(*term));
    }

    pub(super) fn incomplete(&self) -> MutexGuard<'_, BTreeSet<LaneKey>> {
        self.incomplete.lock()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<LaneKey, BTreeMap<LanePosition, Block>>> {
        self.blocks.lock()
    }
}
