//! [`RecentExports`]: the exports that `quorate diagnose` reports. They are kept in memory only.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::TopicId;
use quorate_proto::internal::{LimitedExport, OlderExport};
use tokio::time::Instant;

/// How long an export is reported. A daily backup is then reported without a break.
const REPORTED_FOR: Duration = Duration::from_hours(25);

/// The most exports of one kind that a node remembers.
const REPORTED_MAX: usize = 1_000;

#[derive(Default)]
pub(crate) struct RecentExports {
    /// The queue that each caller has last exported without the request field `reads_jobs`, which the backup and mirror
    /// commands of older releases don't set.
    older: Mutex<Recent<String, TopicId>>,
    /// The exports that reached a limit before they had settled all cancelled and skipped messages. The key is the
    /// topic, and the export's value of `reads_jobs`.
    limited: Mutex<Recent<(TopicId, bool), ()>>,
}

impl RecentExports {
    /// Records that a caller has exported a queue without `reads_jobs`.
    pub(crate) fn note_older(&self, caller: String, queue: TopicId) {
        self.older.lock().insert(caller, queue);
    }

    pub(crate) fn older(&self) -> Vec<OlderExport> {
        let mut older = self.older.lock();
        let exports = older.current().map(|(caller, queue, age)| OlderExport {
            caller: caller.clone(),
            topic_id: queue.get(),
            age_seconds: age.as_secs(),
        });
        exports.collect()
    }

    /// Records that an export has reached a limit before it had settled all cancelled and skipped messages.
    pub(crate) fn note_limited(&self, topic: TopicId, reads_jobs: bool) {
        self.limited.lock().insert((topic, reads_jobs), ());
    }

    pub(crate) fn limited(&self) -> Vec<LimitedExport> {
        let mut limited = self.limited.lock();
        let exports = limited.current().map(|(&(topic, reads_jobs), _, age)| LimitedExport {
            topic_id: topic.get(),
            reads_jobs,
            age_seconds: age.as_secs(),
        });
        exports.collect()
    }
}

/// A map whose entries expire after [`REPORTED_FOR`]. Beyond [`REPORTED_MAX`] entries, the oldest one is dropped.
struct Recent<K, V>(BTreeMap<K, (V, Instant)>);

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Clone, V> Recent<K, V> {
    fn insert(&mut self, key: K, value: V) {
        self.0.insert(key, (value, Instant::now()));

        if self.0.len() > REPORTED_MAX
            && let Some(oldest) = self.oldest()
        {
            self.0.remove(&oldest);
        }
    }

    fn oldest(&self) -> Option<K> {
        self.0.iter().min_by_key(|(_, (_, time))| *time).map(|(key, _)| key.clone())
    }

    /// Drops the expired entries, and returns the remaining entries with their ages.
    fn current(&mut self) -> impl Iterator<Item = (&K, &V, Duration)> {
        self.0.retain(|_, (_, time)| time.elapsed() < REPORTED_FOR);
        self.0.iter().map(|(key, (value, time))| (key, value, time.elapsed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_export_is_reported_until_it_expires_or_newer_exports_displace_it() {
        let exports = RecentExports::default();
        let is_reported = |caller: &str| exports.older().iter().any(|it| it.caller == caller);
        exports.note_older("key:first".to_owned(), TopicId::new(1));
        tokio::time::sleep(Duration::from_secs(1)).await;

        for number in 1..REPORTED_MAX {
            exports.note_older(format!("key:{number}"), TopicId::new(1));
        }
        assert!(is_reported("key:first"));

        exports.note_older("key:last".to_owned(), TopicId::new(1));
        assert!(is_reported("key:last") && !is_reported("key:first"));
        assert_eq!(exports.older().len(), REPORTED_MAX);

        tokio::time::sleep(REPORTED_FOR).await;
        assert!(exports.older().is_empty());
    }
}
