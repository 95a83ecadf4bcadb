//! Appends the small publishes of concurrent clients as one batch, in one log entry (docs/design/publishing.md).

use std::sync::Arc;

use quorate_model::partition::MergedPart;
use quorate_model::{AppendRejected, Appended, Offset, Record};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Append, OnElection, commit_unknown};
use crate::log::rules::checked::Checked;
use crate::platform::background::spawn_scoped;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::merger::{Collecting, InFlight, MergeKey, Merged, SmallPublish, Waiter};
use crate::routing::router::Routing;

impl Cluster {
    /// Returns a guard if no publish with this key is in flight. The caller then appends its records without merging,
    /// and holds the guard meanwhile, so that later publishes are merged.
    pub(crate) fn append_alone(&self, key: MergeKey) -> Option<InFlight<MergeKey, Waiter>> {
        self.appends.begin_if_idle(key)
    }

    /// Appends records together with those of other clients. If the key names no partition, they may go to another one
    /// than `partition`.
    pub(crate) async fn append_merged(
        self: &Arc<Self>,
        key: MergeKey,
        partition: &Partition,
        publish: SmallPublish,
    ) -> Merged {
        let bytes = publish.bytes;
        let deadline = publish.deadline;
        let (result, merged) = oneshot::channel();
        if let Some(collecting) = self.appends.add(key, Waiter { publish, result }, bytes) {
            spawn_scoped(Arc::clone(self).send_merged(partition.clone(), key.routing, collecting));
        }
        match deadline.limit(merged).await {
            Ok(Ok(merged)) => merged,
            Ok(Err(_)) | Err(_) => Merged::Unknown(commit_unknown(partition)),
        }
    }

    /// Waits for the collected publishes, appends them as one batch, and sends each caller the result for its records.
    async fn send_merged(self: Arc<Self>, partition: Partition, routing: Routing, all: Collecting<MergeKey, Waiter>) {
        let arrived = Instant::now();
        let (mut waiters, in_flight) = all.finish().await;
        waiters.retain(|waiter| !waiter.result.is_closed());
        let Some(longest) = waiters.iter().map(|waiter| waiter.publish.deadline).max() else { return };

        let mut records = Checked::empty();
        let mut parts = Vec::new();
        let mut results = Vec::with_capacity(waiters.len());
        for Waiter { publish, result } in waiters {
            parts.extend(publish.producer.map(|part| MergedPart { position: count(&records), ..part }));
            results.push((count(&records), count(&publish.records), result));
            records.extend_with(publish.records);
        }

        let outcome = self.append_records(&partition, &records, parts, routing, longest, arrived).await;
        drop(in_flight);

        let mut records = records.into_records();
        for (position, count, result) in results {
            let merged = match &outcome {
                Ok(Ok(appended)) => {
                    let base_offset = Offset::new(appended.base_offset.get() + u64::from(position));
                    Merged::Stored(partition.id, Appended { base_offset, count, duplicate: false })
                }
                Err(error) if error.may_be_executed() => Merged::Unknown(error.clone()),
                Ok(Err(_)) | Err(_) => Merged::Refused(records.by_ref().take(count as usize).collect()),
            };
            // The caller may have stopped waiting.
            let _ = result.send(merged);
        }
    }

    async fn append_records(
        &self,
        partition: &Partition,
        records: &Checked<Vec<Record>>,
        parts: Vec<MergedPart>,
        routing: Routing,
        deadline: Deadline,
        arrived: Instant,
    ) -> Result<Result<Appended, AppendRejected>, ApiError> {
        let append = {
            let batch = records.encode(partition.id)?;
            let time_ms = self.env.wall_clock_ms();
            if parts.is_empty() {
                Append::of_client(partition, &batch, None, time_ms, arrived)
            } else {
                Append::of_producers(partition, &batch, parts, time_ms, arrived)
            }
        };
        // Try only once. After a refusal, each caller appends its own records, and waits for a leader until its own
        // deadline.
        self.append(partition, append, routing, OnElection::Fail, deadline).await
    }
}

fn count(records: &[Record]) -> u32 {
    u32::try_from(records.len()).unwrap_or(u32::MAX)
}
