//! [`Uncommitted`]: the partitions that a member of a consumer group owns, and in which the group has never committed.
//!
//! The group's lag in such a partition is unknown, because each client chooses where it starts. But the member must get
//! every record that arrives after it was first seen. So if such a record exists and nothing is committed, the group is
//! behind.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::PartitionId;
use quorate_proto::internal::LogRange;
use tokio::time::Instant;

use super::TRENDS_MAX;

/// The watched partitions, by the group's name and the partition. At most [`TRENDS_MAX`] are watched, and each consumer
/// group gets an equal part of that limit.
#[derive(Default)]
pub(crate) struct Uncommitted(Mutex<BTreeMap<(String, PartitionId), WatchedPartition>>);

struct WatchedPartition {
    /// The end of the log at the first sample.
    end_offset: u64,
    /// When a sample first found a readable record after that end.
    grown_at: Option<Instant>,
}

impl Uncommitted {
    /// The offsets from which the next sample must look for a readable record.
    pub(crate) fn positions(&self) -> Vec<(PartitionId, u64)> {
        let all = self.0.lock();
        all.iter().filter(|(_, it)| it.grown_at.is_none()).map(|((_, id), it)| (*id, it.end_offset)).collect()
    }

    /// Adds a sample. `groups` lists each consumer group with its partitions that have no committed offset, and `logs`
    /// describes their logs. Partitions that are no longer listed are forgotten.
    pub(crate) fn set(&self, groups: &[(&str, Vec<PartitionId>)], logs: &BTreeMap<PartitionId, LogRange>) {
        let ranked = groups.iter().flat_map(|(name, ids)| ids.iter().enumerate().map(|(rank, id)| (rank, *name, *id)));
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();
        let mut all = self.0.lock();
        let mut earlier = std::mem::take(&mut *all);
        for (_, name, id) in ranked.into_iter().take(TRENDS_MAX) {
            let key = (name.to_owned(), id);
            let log = logs.get(&id);
            let first = log.map(|log| WatchedPartition { end_offset: log.end_offset, grown_at: None });
            let Some(mut watched) = earlier.remove(&key).or(first) else { continue };
            if log.and_then(|log| log.unread.get(&watched.end_offset)).is_some_and(|it| it.age_ms.is_some()) {
                watched.grown_at.get_or_insert_with(Instant::now);
            }
            all.insert(key, watched);
        }
    }

    /// The partitions that have got a readable record since their first sample, each with the time since then.
    pub(crate) fn waiting(&self) -> Vec<((String, PartitionId), Duration)> {
        self.0.lock().iter().filter_map(|(key, it)| Some((key.clone(), it.grown_at?.elapsed()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::TopicId;
    use quorate_proto::internal::Unread;

    use super::*;

    fn partition(index: u32) -> PartitionId {
        PartitionId::new(TopicId::new(1), index)
    }

    /// A log that has a readable record from offset 0 on if `age_ms` is set, and otherwise only unreadable records.
    fn log(end_offset: u64, age_ms: Option<u64>) -> LogRange {
        let unread = BTreeMap::from([(0, Unread { age_ms, ..Unread::default() })]);
        LogRange { end_offset, unread, ..LogRange::default() }
    }

    #[test]
    fn a_partition_without_a_committed_offset_is_reported_only_once_it_gets_a_readable_record() {
        let uncommitted = Uncommitted::default();
        let id = partition(0);
        for (log, reported) in [(log(0, None), 0), (log(5, None), 0), (log(6, Some(1)), 1)] {
            uncommitted.set(&[("g", vec![id])], &BTreeMap::from([(id, log)]));
            assert_eq!(uncommitted.waiting().len(), reported);
            assert_eq!(uncommitted.positions().len(), 1 - reported);
        }
    }

    #[test]
    fn a_consumer_group_with_many_uncommitted_partitions_does_not_keep_another_from_being_watched() {
        let uncommitted = Uncommitted::default();
        let ids = (0..).map(partition).take(TRENDS_MAX).collect::<Vec<_>>();
        let groups = [("large", ids.clone()), ("small", vec![partition(7)])];
        for log in [log(0, None), log(1, Some(1))] {
            uncommitted.set(&groups, &ids.iter().map(|id| (*id, log.clone())).collect());
        }
        let waiting = uncommitted.waiting();
        assert_eq!(waiting.len(), TRENDS_MAX);
        assert!(waiting.iter().any(|((name, _), _)| name == "small"));
    }
}
