//! Messages that this replica has applied, by their offset, their time, their id, or their place in a lane.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_model::Offset;
use quorate_model::partition::LaneRow;
use quorate_model::partition::commit::Remembered;
use quorate_model::partition::subscription::{Lane, Place, Position};
use quorate_storage::{ReadRecordsError, RecordReader, StoredBatch};

use super::{Progress, RaftGroup, ReadError};

/// Rows that a search of a lane reads in one step, at most.
const PLACES_AT_ONCE: usize = 4_096;

impl RaftGroup {
    /// The reader of this replica's log. Callers must stay within the applied entries.
    #[must_use]
    pub fn records(&self) -> RecordReader {
        self.running().records.clone()
    }

    /// Applied record batches from the one that holds `from` on, about `bytes_max` bytes of them, at least one
    /// unless `from` is the end. The first may begin before `from`: batches are stored whole.
    ///
    /// # Errors
    /// [`ReadError::OutOfRange`], or if the storage can't be read.
    pub async fn read(&self, from: Offset, bytes_max: u64) -> Result<Vec<StoredBatch>, ReadError> {
        let Progress { log_start, end, open_segment, .. } = *self.inner.published.progress.borrow();
        if from < log_start || from > end {
            return Err(ReadError::OutOfRange { asked: from, log_start, end });
        }
        let Some(open_segment) = open_segment.filter(|_| from < end) else { return Ok(Vec::new()) };
        Ok(self.running().records.read(from, &open_segment, bytes_max).await?)
    }

    /// Offset of the first record whose publish time isn't before `time_ms`; the end if there is none.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn offset_for_time(&self, time_ms: u64) -> Result<Offset, ReadError> {
        let Progress { log_start, end, open_segment, .. } = *self.inner.published.progress.borrow();
        let Some(open_segment) = open_segment else { return Ok(end) };
        let found = self.running().records.offset_for_time(time_ms, log_start, &open_segment).await?;
        Ok(found.unwrap_or(end))
    }

    /// Reads the batches that hold these messages, in the same order; `None` if retention removed the batch. Stops after the batch that
    /// reaches `bytes_max`: the answer may be shorter than `rows`, but not empty.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn batches_of(&self, rows: &[LaneRow], bytes_max: u64) -> Result<Vec<Option<StoredBatch>>, ReadError> {
        Ok(self.running().records.batches_of(rows, bytes_max).await?)
    }

    /// Looks up ids of messages and transactions. Returns the number of group commits that the answer covers, and the known ids.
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

    /// Reads the index rows of messages with a priority or a delay, in the same order; `None` if the first release wrote the row.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn lane_rows(&self, positions: &[Position]) -> Result<Vec<Option<LaneRow>>, ReadError> {
        let store = &self.running().store;
        Ok(store.lane_rows(positions).await.map_err(ReadRecordsError::from)?)
    }

    /// Finds the place of the delayed message at `from.offset`, which is `from` or later: a message that was published after its time is
    /// due later than it says. `None`: retention has removed it.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn find_place(&self, lane: Lane, mut from: Place) -> Result<Option<Place>, ReadError> {
        let (offset, mut most) = (from.offset, 1);
        loop {
            let places = self.places(lane, from..Place::LAST, most).await?;
            match (places.iter().find(|(place, _)| place.offset == offset), places.last()) {
                (Some((place, _)), _) => return Ok(Some(*place)),
                (None, Some((last, _))) => (from, most) = (last.next(), PLACES_AT_ONCE.min(8 * most)),
                (None, None) => return Ok(None),
            }
        }
    }

    /// Finds the first `most` messages of a lane within a range, including those applied a moment ago. The row is `None` if the first
    /// release wrote it.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn places(
        &self,
        lane: Lane,
        places: Range<Place>,
        most: usize,
    ) -> Result<Vec<(Place, Option<LaneRow>)>, ReadError> {
        let store = &self.running().store;
        Ok(store.places(lane, places, most).await.map_err(ReadRecordsError::from)?)
    }
}
