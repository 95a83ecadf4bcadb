//! Reads applied messages by offset, time, id, or position in a lane (one priority's immediate or delayed messages).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_model::partition::LaneRow;
use quorate_model::partition::block::Block;
use quorate_model::partition::commit::Remembered;
use quorate_model::partition::subscription::{Lane, LanePosition, Position};
use quorate_model::{Offset, RecordBatch};
use quorate_storage::{ReadRecordsError, RecordReader, StoredBatch};

use super::{Progress, RaftGroup, ReadError};

/// Maximum rows per read when searching a lane.
const LANE_ROWS_PER_READ: usize = 4_096;

/// A part of the log, as it is stored.
#[derive(Debug)]
pub enum Piece {
    /// Consecutive batches. The list is empty at the end of the log.
    Batches(Vec<StoredBatch>),
    /// Offsets that have no records, because a restore or the promotion of a mirror has skipped them.
    Gap(Range<Offset>),
    /// A block of records that a rewrite has copied. It may begin before the offset that was asked for.
    Block(Block),
}

impl RaftGroup {
    /// The reader of this replica's log. Callers must stay within the applied entries.
    #[must_use]
    pub fn records(&self) -> RecordReader {
        self.running().records.clone()
    }

    /// Reads about `bytes_max` bytes of applied batches, starting with the one that holds `from`. Returns at least one
    /// unless `from` has reached [`Progress::stable`], where the read ends. Batches are stored whole, so the first may
    /// begin before `from`. They include deleted and aborted records, which [`RaftGroup::kept`] excludes. There may be
    /// gaps between them. A read that starts in a gap returns the batches after it, if there are any.
    ///
    /// # Errors
    /// [`ReadError::OutOfRange`], or if the storage can't be read.
    pub async fn read(&self, from: Offset, bytes_max: u64) -> Result<Vec<StoredBatch>, ReadError> {
        self.read_until(from, bytes_max, |progress| progress.stable).await
    }

    /// Like [`RaftGroup::read`], but up to the end of the log, with the batches of open transactions.
    ///
    /// # Errors
    /// As [`RaftGroup::read`].
    pub async fn read_uncommitted(&self, from: Offset, bytes_max: u64) -> Result<Vec<StoredBatch>, ReadError> {
        self.read_until(from, bytes_max, |progress| progress.end).await
    }

    async fn read_until(
        &self,
        from: Offset,
        bytes_max: u64,
        until: fn(&Progress) -> Offset,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let progress = *self.inner.published.progress.borrow();
        let Progress { log_start, stored_start, end, open_index_block, .. } = progress;
        let until = until(&progress);
        if from < stored_start || from > end {
            return Err(ReadError::OutOfRange { asked: from, log_start, end });
        }
        self.check_complete(from)?;
        let Some(open_index_block) = open_index_block.filter(|_| from < until) else { return Ok(Vec::new()) };
        let mut batches = match self.running().records.read(from, &open_index_block, bytes_max).await {
            // A snapshot has replaced the log during the read, and the tier may have the records.
            Err(ReadRecordsError::BeforeLogStart { .. })
                if self.running().store.has_tier() && self.look(|it| it.log_start() <= from) == Some(true) =>
            {
                return Err(ReadError::Incomplete { below: end });
            }
            read => read?,
        };
        batches.truncate(batches.partition_point(|batch| batch.end_offset() <= until));
        Ok(batches)
    }

    /// Reads the block of copied records that covers `from`. If there is none, returns the gap at `from`, or else the
    /// batches that [`RaftGroup::read_uncommitted`] finds there. Those are never part of a block.
    ///
    /// # Errors
    /// As [`RaftGroup::read`].
    pub async fn read_piece(&self, from: Offset, bytes_max: u64) -> Result<Piece, ReadError> {
        loop {
            self.check_complete(from)?;
            let epoch = self.published().blocks.epoch();
            if let Some(block) = self.records().block_at(from).await? {
                return Ok(Piece::Block(block));
            }
            let next = self.look(|machine| machine.next_gap(from)).flatten().filter(|gap| gap.contains(&from));
            if let Some(gap) = next {
                return Ok(Piece::Gap(from..gap.end));
            }
            let batches = self.read_uncommitted(from, bytes_max).await?;
            if epoch == self.published().blocks.epoch() {
                return Ok(Piece::Batches(batches));
            }
        }
    }

    /// Checks that the replica has the records from an offset on.
    ///
    /// # Errors
    /// [`ReadError::Incomplete`].
    pub fn check_complete(&self, from: Offset) -> Result<(), ReadError> {
        let below = self.inner.published.progress.borrow().incomplete_below;
        if from < below { Err(ReadError::Incomplete { below }) } else { Ok(()) }
    }

    /// Offset of the first record whose publish time isn't before `time_ms`; the end if there is none.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn offset_for_time(&self, time_ms: u64) -> Result<Offset, ReadError> {
        let Progress { log_start, end, open_index_block, .. } = *self.inner.published.progress.borrow();
        let Some(open_index_block) = open_index_block else { return Ok(end) };
        self.check_complete(log_start)?;
        let found = self.running().records.offset_for_time(time_ms, log_start, &open_index_block).await?;
        Ok(found.unwrap_or(end))
    }

    /// Reads the batches that hold these messages, in the same order; `None` if retention removed the batch. Stops
    /// after the batch that reaches `bytes_max`: the answer may be shorter than `rows`, but not empty.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn batches_of(&self, rows: &[LaneRow], bytes_max: u64) -> Result<Vec<Option<StoredBatch>>, ReadError> {
        let places: Vec<_> =
            rows.iter().map(|row| (row.index, row.base_offset(), row.candidate.place.offset)).collect();
        self.batches_at(&places, bytes_max).await
    }

    /// Like [`RaftGroup::batches_of`]. Each message is named by the log index and base offset in its row, and by its
    /// offset. Also `None` if a rewrite has removed it.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn batches_at(
        &self,
        places: &[(u64, Offset, Offset)],
        bytes_max: u64,
    ) -> Result<Vec<Option<StoredBatch>>, ReadError> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        for (.., offset) in places.iter().take_while(|(.., offset)| self.is_moved(*offset)) {
            let found = match self.read_uncommitted(*offset, 1).await {
                Err(ReadError::OutOfRange { .. } | ReadError::Records(ReadRecordsError::BeforeLogStart { .. })) => None,
                read => read?.pop().filter(|stored| stored.base_offset <= *offset),
            };
            bytes += found.as_ref().map_or(0, |stored| stored.batch.len() as u64);
            batches.push(found);
            if bytes >= bytes_max {
                break;
            }
        }
        if !batches.is_empty() {
            return Ok(batches);
        }
        // The loop above has found that the first message hasn't moved. A rewrite that has begun since then either
        // leaves its entry readable or purges it, so it isn't checked again.
        let unmoved = places.iter().enumerate().take_while(|(at, (.., offset))| *at == 0 || !self.is_moved(*offset));
        let entries: Vec<_> = unmoved.map(|(_, (index, base, _))| (*index, *base)).collect();
        Ok(self.running().records.batches_at(&entries, bytes_max).await?)
    }

    /// Whether a rewrite may have moved a message, so that its index row names the wrong log entry or batch. Such a
    /// message must be found by its offset.
    #[must_use]
    pub fn is_moved(&self, offset: Offset) -> bool {
        offset < self.inner.published.progress.borrow().moved_below
    }

    /// Finds the release time with which a copy of a batch gives its delayed messages the same lane positions that they
    /// have here. The time is derived from the position of the message that is due first. Returns `None` if that
    /// message has no index row after `at_least_ms`.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn released_before(
        &self,
        base: Offset,
        batch: &RecordBatch,
        at_least_ms: u64,
    ) -> Result<Option<u64>, ReadError> {
        let records = if batch.header().flags.lanes { batch.records() } else { Ok(Vec::new()) };
        let records = records.map_err(|cause| ReadRecordsError::Batch { offset: base, cause })?;
        let delayed = (base.get()..).zip(&records).filter_map(|(offset, record)| {
            Some((record.options.deliver_at_ms, Offset::new(offset), Lane::of(record).filter(|lane| lane.delayed)?))
        });
        let Some((asked_ms, offset, lane)) = delayed.min() else { return Ok(Some(at_least_ms)) };
        let found =
            self.find_place(lane, LanePosition { due_ms: asked_ms.max(at_least_ms.saturating_add(1)), offset }).await?;
        Ok(found.map(|place| if place.due_ms > asked_ms { place.due_ms - 1 } else { at_least_ms }))
    }

    /// Deletes the lane rows of the messages that rewrites have removed.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn delete_unused_lane_rows(&self) -> Result<(), ReadError> {
        let lanes = self.look(|machine| machine.lanes().end_offsets().keys().copied().collect::<Vec<_>>());
        for lane in lanes.unwrap_or_default() {
            let mut from = LanePosition::FIRST;
            loop {
                let places = self.places(lane, from..LanePosition::LAST, LANE_ROWS_PER_READ).await?;
                let Some((last, _)) = places.last() else { break };
                from = last.next();
                let unused = places.iter().filter(|(place, _)| self.first_present(place.offset) != place.offset);
                self.running().store.delete_lane_rows(unused.map(|(place, _)| Position { lane, place: *place }));
            }
        }
        Ok(())
    }

    /// Looks up ids of messages and transactions. Returns the number of group commits that the answer covers, and the
    /// known ids.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn find_ids(&self, ids: &BTreeSet<u128>) -> Result<(u64, BTreeMap<u128, Remembered>), ReadError> {
        let looked = self.look(|machine| {
            let commits = machine.commits();
            (commits.count(), commits.ids().find(ids), commits.ids().periods())
        });
        let (seen, mut found, periods) = looked.unwrap_or_default();
        let missing: Vec<u128> = ids.iter().copied().filter(|id| !found.contains_key(id)).collect();
        if let Some(periods) = periods.filter(|_| !missing.is_empty()) {
            let store = &self.running().store;
            found.extend(store.find_ids(periods, &missing).await.map_err(ReadRecordsError::from)?);
        }
        Ok((seen, found))
    }

    /// Reads the index rows of messages with a priority or a delay, in the same order. A row written at feature level 1
    /// is `None`.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn lane_rows(&self, positions: &[Position]) -> Result<Vec<Option<LaneRow>>, ReadError> {
        let store = &self.running().store;
        Ok(store.lane_rows(positions).await.map_err(ReadRecordsError::from)?)
    }

    /// Finds the lane position of the delayed message at `from.offset`, or `None` if retention removed it. The position
    /// is `from` or later, because a message published after its delivery time is due later than that time.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn find_place(&self, lane: Lane, mut from: LanePosition) -> Result<Option<LanePosition>, ReadError> {
        let offset = from.offset;
        let mut most = 1;
        loop {
            let places = self.places(lane, from..LanePosition::LAST, most).await?;
            match (places.iter().find(|(place, _)| place.offset == offset), places.last()) {
                (Some((place, _)), _) => return Ok(Some(*place)),
                (None, Some((last, _))) => (from, most) = (last.next(), LANE_ROWS_PER_READ.min(8 * most)),
                (None, None) => return Ok(None),
            }
        }
    }

    /// Finds the first `most` messages of a lane within a range, including those just applied. A row written at feature
    /// level 1 is `None`.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn places(
        &self,
        lane: Lane,
        places: Range<LanePosition>,
        most: usize,
    ) -> Result<Vec<(LanePosition, Option<LaneRow>)>, ReadError> {
        self.check_complete(Offset::ZERO)?;
        let store = &self.running().store;
        Ok(store.places(lane, places, most).await.map_err(ReadRecordsError::from)?)
    }
}
