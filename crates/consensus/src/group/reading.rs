//! Reads applied messages by offset, time, id, or position in a lane (one priority's immediate or delayed messages).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_model::Offset;
use quorate_model::partition::LaneRow;
use quorate_model::partition::commit::Remembered;
use quorate_model::partition::subscription::{Lane, LanePosition, Position};
use quorate_storage::{ReadRecordsError, RecordReader, StoredBatch};

use super::{Progress, RaftGroup, ReadError};

/// Maximum rows per read when searching a lane.
const LANE_ROWS_PER_READ: usize = 4_096;

impl RaftGroup {
    /// The reader of this replica's log. Callers must stay within the applied entries.
    #[must_use]
    pub fn records(&self) -> RecordReader {
        self.running().records.clone()
    }

    /// Reads about `bytes_max` bytes of applied batches, starting with the one that holds `from`. Returns at least one
    /// unless `from` has reached [`Progress::stable`], where the read ends. Batches are stored whole, so the first may
    /// begin before `from`. They include deleted and aborted records, which [`RaftGroup::kept`] excludes. They are
    /// consecutive: a read that starts in a gap returns those after it, if there are any.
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
        let (Progress { log_start, stored_start, end, open_index_block, .. }, until) = (progress, until(&progress));
        if from < stored_start || from > end {
            return Err(ReadError::OutOfRange { asked: from, log_start, end });
        }
        let Some(open_index_block) = open_index_block.filter(|_| from < until) else { return Ok(Vec::new()) };
        let mut batches = self.running().records.read(from, &open_index_block, bytes_max).await?;
        batches.truncate(batches.partition_point(|batch| batch.end_offset() <= until));
        Ok(batches)
    }

    /// Offset of the first record whose publish time isn't before `time_ms`; the end if there is none.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn offset_for_time(&self, time_ms: u64) -> Result<Offset, ReadError> {
        let Progress { log_start, end, open_index_block, .. } = *self.inner.published.progress.borrow();
        let Some(open_index_block) = open_index_block else { return Ok(end) };
        let found = self.running().records.offset_for_time(time_ms, log_start, &open_index_block).await?;
        Ok(found.unwrap_or(end))
    }

    /// Reads the batches that hold these messages, in the same order; `None` if retention removed the batch. Stops
    /// after the batch that reaches `bytes_max`: the answer may be shorter than `rows`, but not empty.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn batches_of(&self, rows: &[LaneRow], bytes_max: u64) -> Result<Vec<Option<StoredBatch>>, ReadError> {
        Ok(self.running().records.batches_of(rows, bytes_max).await?)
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
        let (offset, mut most) = (from.offset, 1);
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
        let store = &self.running().store;
        Ok(store.places(lane, places, most).await.map_err(ReadRecordsError::from)?)
    }
}
