//! Fatal failures, which stop the node.

use std::future::Future;

use quorate_model::Reason;
use quorate_storage::StorageError;
use tokio::sync::watch;
use tracing::{error, info};

/// Why a node has to stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}: {detail}")]
pub struct NodeFailure {
    /// The failure's entry in the table of errors, which `quorate explain` prints.
    pub reason: Reason,
    /// A description of the failure for the operator.
    pub detail: String,
}

impl NodeFailure {
    pub(crate) fn new(reason: Reason, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into() }
    }

    /// The disk failed.
    pub(crate) fn of_storage(error: &StorageError) -> Self {
        let reason = match error {
            StorageError::DiskFull { .. } => Reason::DiskFull,
            StorageError::Io { .. } | StorageError::Closed => Reason::Internal,
            _ => Reason::CorruptLog,
        };
        Self::new(reason, format!("the disk failed: {error}"))
    }

    /// A Raft group failed. The reason is recovered from the text, because storage errors lose their type in Raft.
    pub(crate) fn of_groups(report: String) -> Self {
        let says = |words: &[&str]| words.iter().any(|words| report.contains(words));
        let reason = if says(&[DISK_FULL]) {
            Reason::DiskFull
        } else if says(&CORRUPTION) {
            Reason::CorruptLog
        } else if says(&[OTHER_CLUSTER]) {
            Reason::ClusterMismatch
        } else {
            Reason::Internal
        };
        Self::new(reason, report)
    }
}

/// Text of the storage error for a full disk.
const DISK_FULL: &str = "no space left on the disk";

/// Text of the error for a node that belongs to a second cluster with the same name.
const OTHER_CLUSTER: &str = "belongs to another cluster, which has the same name";

/// Texts of the storage errors for corrupt data.
const CORRUPTION: [&str; 5] =
    ["the database is corrupt", "is malformed", "has a hole", "durable entries were lost", "has no segment"];

/// Receives fatal failures from any part of the node. All are logged, but watchers see only the first.
#[derive(Clone)]
pub(crate) struct FailureSignal {
    raised: std::sync::Arc<watch::Sender<Option<NodeFailure>>>,
}

impl FailureSignal {
    pub(crate) fn new() -> Self {
        Self { raised: std::sync::Arc::new(watch::Sender::new(None)) }
    }

    pub(crate) fn raise(&self, failure: NodeFailure) {
        if failure.reason == Reason::NodeRemoved {
            info!(reason = %failure.reason, detail = failure.detail, "the node stops");
        } else {
            error!(reason = %failure.reason, detail = failure.detail, "the node can't go on");
        }
        self.raised.send_if_modified(|raised| {
            let first = raised.is_none();
            if first {
                *raised = Some(failure);
            }
            first
        });
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<NodeFailure>> {
        self.raised.subscribe()
    }

    /// Reports the failure that `trouble` resolves to.
    pub(crate) async fn raise_on(self, trouble: impl Future<Output = NodeFailure>) {
        let failure = trouble.await;
        self.raise(failure);
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::ReplicaId;
    use quorate_storage::{EntryId, Table};

    use super::*;

    #[test]
    fn group_failure_takes_its_reason_from_the_storage_error() {
        let detail = || "as the engine says".to_owned();
        let replica = ReplicaId::new(1);
        let applied = EntryId { term: 1, index: 7 };
        let errors = [
            StorageError::Corruption { detail: detail() },
            StorageError::DiskFull { detail: detail() },
            StorageError::Io { detail: detail() },
            StorageError::MalformedRow { table: Table::Log, why: detail() },
            StorageError::Hole { replica, expected: 7 },
            StorageError::AppliedBeyondLog { replica, applied, last: None },
            StorageError::MissingIndexBlock { replica, offset: 7 },
            StorageError::Closed,
        ];
        for error in errors {
            let reported = NodeFailure::of_groups(format!("group 3: when Write Logs: {error}"));
            assert_eq!(reported.reason, NodeFailure::of_storage(&error).reason, "{error}");
        }
        assert_eq!(NodeFailure::of_groups("the state machine does not stop".to_owned()).reason, Reason::Internal);
    }
}
