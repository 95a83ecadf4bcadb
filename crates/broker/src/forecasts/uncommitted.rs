//! [`Uncommitted`]: the partitions that a member of a consumer group owns, and in which the group has never committed.
//!
//! Their lag is unknown, because each client chooses its own start. But a member gets all records that arrive later.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::PartitionId;
use tokio::time::Instant;

use super::TRENDS_MAX;

/// By the name of the group. Partitions beyond [`TRENDS_MAX`] aren't watched.
#[derive(Default)]
pub(crate) struct Uncommitted(Mutex<BTreeMap<(String, PartitionId), Watched>>);

struct Watched {
    /// The end of the log at the first sample.
    end_offset: u64,
    grown_at: Option<Instant>,
}

impl Uncommitted {
    /// Adds a sample of all such partitions, each with the end of its log if that is known. Forgets the others.
    pub(crate) fn set(&self, partitions: impl Iterator<Item = ((String, PartitionId), Option<u64>)>) {
        let mut all = self.0.lock();
        let mut earlier = std::mem::take(&mut *all);
        for (key, end) in partitions.take(TRENDS_MAX) {
            let first = end.map(|end_offset| Watched { end_offset, grown_at: None });
            let Some(mut watched) = earlier.remove(&key).or(first) else { continue };
            if end.is_some_and(|end| end > watched.end_offset) {
                watched.grown_at.get_or_insert_with(Instant::now);
            }
            all.insert(key, watched);
        }
    }

    /// The partitions that have grown since their first sample, each with the time since that growth.
    pub(crate) fn waiting(&self) -> Vec<((String, PartitionId), Duration)> {
        self.0.lock().iter().filter_map(|(key, it)| Some((key.clone(), it.grown_at?.elapsed()))).collect()
    }
}
