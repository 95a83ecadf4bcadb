//! The record of the cluster's last backup, a document in the catalog (docs/design/copies.md).

use quorate_model::ClusterMap;
use quorate_model::meta::catalog::Kind;
use quorate_proto::v1;
use serde::{Deserialize, Serialize};

/// The name of the document. No topic can have it, because it contains a slash.
pub(crate) const DOCUMENT: &str = "backup/last";

/// The default of [`LastBackup::alert_after_ms`]. It suits a daily backup that takes up to an hour.
pub(crate) const ALERT_AFTER_MS: u64 = 25 * 3_600_000;

/// The content of the document, as JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastBackup {
    /// The time of the newest backup run, in ms since 1970.
    time_ms: u64,
    /// The time of the newest complete run, or of the first run if none was complete.
    pub(crate) complete_ms: u64,
    /// The number of partitions that the newest run couldn't read.
    pub(crate) incomplete_partitions: u64,
    /// The backup is reported as late once `complete_ms` is this long ago. With 0, it is never late.
    pub(crate) alert_after_ms: u64,
}

impl LastBackup {
    pub(crate) fn of(map: &ClusterMap) -> Option<Self> {
        serde_json::from_slice(&map.catalog.get(Kind::Topic, DOCUMENT)?.bytes).ok()
    }

    /// Returns the record `last`, updated with a backup run. The run may be older than the recorded one, because
    /// backups to several locations report independently.
    pub(crate) fn with(last: Option<Self>, run: v1::RecordBackupRequest, now_ms: u64) -> Self {
        let time_ms = run.time_ms.min(now_ms);
        let incomplete_partitions = run.incomplete_partitions;
        let first = Self { time_ms, complete_ms: time_ms, incomplete_partitions, alert_after_ms: ALERT_AFTER_MS };
        let mut next = last.unwrap_or(first);
        // A stored time in the future comes from a wrong clock.
        let supersedes = |stored_ms: u64| time_ms >= stored_ms || stored_ms > now_ms;
        if supersedes(next.time_ms) {
            next.time_ms = time_ms;
            next.incomplete_partitions = incomplete_partitions;
        }
        if incomplete_partitions == 0 && supersedes(next.complete_ms) {
            next.complete_ms = time_ms;
        }
        Self { alert_after_ms: run.alert_after_ms.unwrap_or(next.alert_after_ms), ..next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backup_run_that_read_all_partitions_advances_the_time_of_the_last_complete_backup() {
        let add = |last, time_ms, incomplete_partitions, alert_after_ms, now_ms| {
            LastBackup::with(last, v1::RecordBackupRequest { time_ms, incomplete_partitions, alert_after_ms }, now_ms)
        };
        let first = add(None, 10, 2, None, 100);
        assert_eq!((first.complete_ms, first.alert_after_ms), (10, ALERT_AFTER_MS));
        let partial = add(Some(first), 30, 1, Some(7), 100);
        let stored = r#"{"time_ms":30,"complete_ms":10,"incomplete_partitions":1,"alert_after_ms":7}"#;
        assert_eq!(serde_json::to_string(&partial).ok().as_deref(), Some(stored));
        assert_eq!(add(Some(partial), 20, 0, None, 100), LastBackup { complete_ms: 20, ..partial }, "out of order");
        let ahead = add(Some(partial), u64::MAX, 0, None, 900);
        assert_eq!((ahead.complete_ms, ahead.incomplete_partitions), (900, 0));
        assert_eq!(add(Some(ahead), 40, 0, None, 100).complete_ms, 40, "the clock was corrected");
    }
}
