//! Appends at the local leader for callers that may be slow to poll the result.

use std::future::Future;
use std::sync::Arc;
use std::task::Poll;

use futures::future::{Either, ready};
use quorate_model::Appended;
use tokio::task::unconstrained;

use super::{Append, commit_unknown};
use crate::platform::background::spawn_scoped;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::router::{RouteError, Routing};

impl Cluster {
    /// Gives a batch its place in the partition's order without waiting, and returns a future for the result.
    ///
    /// A batch that must queue for its partition is submitted by a task of its own. A future that nobody polls would
    /// keep its place in that queue, and block the batches of all clients behind it.
    pub(crate) async fn submit_append(
        self: Arc<Self>,
        partition: Partition,
        Append { command, header, client }: Append,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Appended, ApiError>> + Send + use<> {
        let partition = Arc::new(partition);
        let cluster = Arc::clone(&self);
        let target = Arc::clone(&partition);
        let mut submitting = Box::pin(async move {
            let submitted = deadline.limit(cluster.router.submit(target.target(), command, Routing::Direct, deadline));
            submitted.await.unwrap_or_else(|_| Err(RouteError::Unknown("the partition's queue is slow".to_owned())))
        });
        // The first poll gives the batch its place in the order. It is exempt from tokio's budget, which could make it
        // yield before it has that place.
        let submitted = match futures::poll!(unconstrained(submitting.as_mut())) {
            Poll::Ready(submitted) => Either::Left(ready(Ok(submitted))),
            Poll::Pending => Either::Right(spawn_scoped(submitting)),
        };
        async move {
            let reply = match submitted.await.map_err(|_| commit_unknown(&partition))? {
                Ok(pending) => deadline.limit(self.router.outcome(partition.group, pending)).await,
                Err(refused) => Ok(Err(refused)),
            };
            let reply = reply.map_err(|_| commit_unknown(&partition))?;
            Ok(self.finish_append(&partition, reply, header, client, Routing::Direct)??)
        }
    }
}
