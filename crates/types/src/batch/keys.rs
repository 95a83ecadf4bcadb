//! The keys by which records are compacted: the bytes that a Kafka consumer gets, whichever protocol wrote them.

use bytes::Bytes;

use super::kafka::{Unpacked, compaction_key};
use super::{BatchError, RecordBatch};

/// A record as compaction sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompactionKey {
    /// The key. A record with `None` has no key, so compaction never removes it for a later record. An empty key counts
    /// as a key.
    pub key: Option<Bytes>,
    /// Whether the record's value is null, which deletes its key. An empty value isn't null.
    pub is_tombstone: bool,
}

impl RecordBatch {
    /// The key of each record.
    pub fn compaction_keys(&self) -> Result<Vec<CompactionKey>, BatchError> {
        if self.header.is_kafka {
            return Unpacked::of(self)?.compaction_keys();
        }
        Ok(self.records()?.iter().map(compaction_key).collect())
    }
}
