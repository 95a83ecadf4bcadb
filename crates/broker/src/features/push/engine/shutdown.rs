//! Ends a node's push workers at a shutdown.
//!
//! The workers end before the node gives up its leaderships, so that they can still settle the messages whose responses
//! arrive in time, and return the messages that they haven't posted.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::warn;

/// How long a shutdown waits for the workers after it has abandoned their requests. They may still be settling the
/// messages whose responses did arrive.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// Tracks the push workers of a node, and signals the two steps of their shutdown.
#[derive(Default)]
pub(crate) struct PushShutdown {
    pub(crate) workers: TaskTracker,
    /// Cancelled when no further request may start.
    pub(crate) finishing: CancellationToken,
    /// Cancelled when the requests in flight must be given up.
    pub(crate) abandoning: CancellationToken,
    abandoned_requests: AtomicUsize,
}

impl PushShutdown {
    /// Gives the requests in flight `time` to finish, and then abandons the rest.
    pub(crate) async fn finish(&self, time: Duration) {
        self.finishing.cancel();
        self.workers.close();
        if timeout(time, self.workers.wait()).await.is_ok() {
            return;
        }

        self.abandoning.cancel();
        let _ = timeout(SETTLING_TIME, self.workers.wait()).await;

        // The node is about to exit, so Prometheus may never scrape its last counts.
        let requests = self.abandoned_requests.load(Ordering::Relaxed);
        if requests > 0 {
            warn!(
                requests,
                "push requests got no response within half of limits.drain_ms, and are abandoned; their messages are \
                 posted again after their ack deadlines"
            );
        }
    }

    /// Counts a request whose response the node no longer waits for.
    pub(crate) fn count_abandoned_request(&self) {
        self.abandoned_requests.fetch_add(1, Ordering::Relaxed);
    }
}
