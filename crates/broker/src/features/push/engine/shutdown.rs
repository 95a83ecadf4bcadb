//! Ends a node's push workers. That precedes the rest of a shutdown: their messages outlast the node's leaderships, and
//! would wait for their deadlines.

use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How long a shutdown waits until the messages of abandoned requests are returned.
const RETURN_TIME: Duration = Duration::from_secs(2);

/// The push workers of a node, and the two steps of their end.
#[derive(Default)]
pub(crate) struct PushShutdown {
    pub(crate) workers: TaskTracker,
    /// Cancelled when no further request may start.
    pub(crate) finishing: CancellationToken,
    /// Cancelled when the requests in flight must be given up.
    pub(crate) abandoning: CancellationToken,
}

impl PushShutdown {
    /// Gives the requests in flight `time` to finish, and returns the messages of the others.
    pub(crate) async fn finish(&self, time: Duration) {
        self.finishing.cancel();
        self.workers.close();
        if timeout(time, self.workers.wait()).await.is_err() {
            self.abandoning.cancel();
            let _ = timeout(RETURN_TIME, self.workers.wait()).await;
        }
    }
}
