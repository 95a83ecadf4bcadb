//! Runs a step in each partition as part of a change of the cluster map, without letting a failed step fail the change.

use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, StreamExt};
use quorate_model::PartitionCommand;
use tracing::warn;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::Session;

/// How long a change waits for the partitions' leaders, so that one without a quorum doesn't make it time out.
const STEPS_TIMEOUT: Duration = Duration::from_millis(2_500);

impl Session {
    /// Waits until all nodes have the newest cluster map, and then runs `step` for each partition.
    ///
    /// Failures are logged in one warning, which begins with `consequence`.
    pub(super) async fn run_in_partitions<'a>(
        &self,
        partitions: Vec<Partition>,
        consequence: &str,
        deadline: Deadline,
        step: impl Fn(Partition, Deadline) -> BoxFuture<'a, Result<(), ApiError>>,
    ) {
        let deadline = deadline.within(STEPS_TIMEOUT.min(deadline.remaining() / 2));
        self.cluster.wait_for_all_maps(deadline).await;

        let run = |partition: Partition| {
            let topic = partition.topic.clone();
            step(partition, deadline).map(|result| result.err().map(|error| (topic, error)))
        };
        let results: Vec<_> = stream::iter(partitions).map(run).buffer_unordered(PEER_CALLS_AT_ONCE).collect().await;
        let failures: Vec<_> = results.into_iter().flatten().collect();
        if let Some((topic, error)) = failures.first() {
            warn!(%topic, failed_partitions = failures.len(), error = error.message(), "{consequence}");
        }
    }

    /// Has the partition's leader commit a command whose reply doesn't matter.
    pub(super) async fn commit_step(
        &self,
        partition: &Partition,
        command: PartitionCommand,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let reply = self.cluster.router.execute(partition.target(), command.encode(), Routing::Forward, deadline).await;
        reply.map(drop).map_err(|error| self.cluster.route_error(error, partition, Routing::Forward))
    }
}
