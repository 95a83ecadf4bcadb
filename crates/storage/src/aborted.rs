//! The offsets of aborted Kafka transactions. Each replica writes these rows while it applies the log.
//!
//! A row's key has the end of a range of offsets, so that retention deletes a prefix of the rows. Its value is:
//!
//! ```text
//! 01 · first offset u64 · 01 if the log has only placeholders there, else 00
//! ```

use bytes::Bytes;
use quorate_model::Offset;
use quorate_model::partition::kafka_transactions::AbortedRange;

use crate::engine::{Direction, RowOp, ScanLimit, Table};
use crate::error::StorageError;
use crate::keys;
use crate::log_writer::Completion;
use crate::state_store::StateStore;

/// The format version of a row's value.
const VALUE_VERSION: u8 = 1;

/// Rows per read.
const SCAN_ROWS: usize = 4_096;

impl StateStore {
    /// Adds ranges of aborted offsets, in order with the log.
    pub fn put_aborted<'a>(&self, ranges: impl IntoIterator<Item = &'a AbortedRange>) {
        let put = |range: &AbortedRange| RowOp::Put {
            table: Table::State,
            key: keys::aborted(self.replica(), range.offsets.end),
            value: value_of(range),
        };
        self.storage().write_ordered(ranges.into_iter().map(put).collect(), Completion::None);
    }

    /// Deletes the ranges that end at or before `log_start`, in order with the log.
    pub fn trim_aborted(&self, log_start: Offset) {
        let keys = keys::aborted(self.replica(), Offset::ZERO)..keys::aborted(self.replica(), log_start.next());
        self.storage().write_ordered(self.trim(keys).into_iter().collect(), Completion::None);
    }

    /// Reads all ranges, including those added before the call.
    pub async fn aborted(&self) -> Result<Vec<AbortedRange>, StorageError> {
        self.written().await?;
        let mut ranges = Vec::<AbortedRange>::new();
        let mut from = Offset::ZERO;
        loop {
            let keys = keys::aborted(self.replica(), from)..keys::aborted(self.replica(), Offset::new(u64::MAX));
            let limit = ScanLimit { rows: SCAN_ROWS, bytes: u64::MAX };
            let rows = self.reader().scan(Table::State, keys, limit, Direction::Forward).await?;
            for (key, value) in &rows {
                let malformed = || StorageError::malformed(Table::State, "an aborted range is malformed".to_owned());
                ranges.push(range_of(key, value).ok_or_else(malformed)?);
            }
            match ranges.last() {
                Some(last) if !rows.is_empty() => from = last.offsets.end.next(),
                _ => return Ok(ranges),
            }
        }
    }
}

fn value_of(range: &AbortedRange) -> Bytes {
    [&[VALUE_VERSION][..], &range.offsets.start.get().to_be_bytes(), &[u8::from(range.is_placeholder)]].concat().into()
}

fn range_of(key: &[u8], value: &[u8]) -> Option<AbortedRange> {
    let [VALUE_VERSION, start @ .., flag] = value else { return None };
    let start = Offset::new(u64::from_be_bytes(start.try_into().ok()?));
    Some(AbortedRange { offsets: start..keys::aborted_end(key)?, is_placeholder: *flag == 1 })
}

#[cfg(test)]
mod tests {
    use quorate_model::ReplicaId;

    use super::*;

    #[test]
    fn an_aborted_range_row_matches_golden_bytes() {
        let range = AbortedRange { offsets: Offset::new(5)..Offset::new(258), is_placeholder: true };
        let key = keys::aborted(ReplicaId::new(7), range.offsets.end);
        let value = value_of(&range);
        assert_eq!(key, [0, 0, 0, 0, 0, 0, 0, 7, 6, 0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(value[..], [1, 0, 0, 0, 0, 0, 0, 0, 5, 1]);
        assert_eq!((range_of(&key, &value), range_of(&key, &value[..9])), (Some(range), None));
    }
}
