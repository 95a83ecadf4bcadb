//! Waits out outages of the cluster, and logs them.

use std::time::Duration;

use quorate_types::Reason;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::error::{Cause, ClientError};

/// A timeout that in practice never ends. Unlike `Duration::MAX`, it can be added to an `Instant` without overflow.
pub(crate) const FOREVER: Duration = Duration::from_secs(30 * 365 * 24 * 3_600);

/// Failures count as an outage after this time. An election is usually shorter.
pub(crate) const OUTAGE_AFTER: Duration = Duration::from_secs(2);

const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The pause before a call that has used up its own retries is made again.
const PAUSE: Duration = Duration::from_millis(500);

/// Whether an error means that the cluster is unavailable, so that the same call may succeed later.
pub(crate) fn is_outage(error: &ClientError) -> bool {
    error.retryable()
        || *error.cause() == Cause::Deadline
        || error.is(Reason::DeadlineExceeded)
        || error.is(Reason::ClusterMismatch)
}

/// Limits the rate of one worker's warnings.
#[derive(Debug, Default)]
pub(crate) struct OutageLog {
    warned_at: Option<Instant>,
}

impl OutageLog {
    pub(crate) fn warn(&mut self, name: &str, error: &ClientError) {
        if self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.warned_at = Some(Instant::now());
            warn!(name, %error, "waiting for the cluster");
        }
    }
}

/// Makes an idempotent call for the resource `name`. With `waits`, repeats it for as long as an outage lasts.
pub(crate) async fn wait_out<T, F>(waits: bool, name: &str, call: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    wait_out_for(if waits { FOREVER } else { Duration::ZERO }, name, call).await
}

/// Makes an idempotent call for the resource `name`, and repeats it during an outage until `patience` has passed.
pub(crate) async fn wait_out_for<T, F>(patience: Duration, name: &str, call: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let began = Instant::now();
    let mut log = OutageLog::default();
    loop {
        // Boxed, so that the futures of the callers stay small.
        match Box::pin(call()).await {
            Err(error) if is_outage(&error) && began.elapsed() < patience => log.warn(name, &error),
            outcome => return outcome,
        }
        sleep(PAUSE).await;
    }
}
