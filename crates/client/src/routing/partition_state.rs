//! [`PartitionState`]: the stream and retry state of one partition of a reader or a subscriber.

use std::time::Duration;

use quorate_types::Reason;
use tokio::time::Instant;

use crate::error::ClientError;
use crate::retry::Backoff;
use crate::routing::{Router, StreamId};

/// A stream that stays open this long counts as successful, so its end resets the backoff.
const STREAM_LIFE_MIN: Duration = Duration::from_secs(2);

/// A stream that stays open this long proves that its partition had a leader. [`STREAM_LIFE_MIN`] is too short for
/// that, because a node waits up to 5 s for a leader before it reports `NO_LEADER`.
pub(crate) const LEADER_PROVEN_AFTER: Duration = Duration::from_secs(8);

/// Number of consecutive failures after which the cluster map is refreshed, in case it is stale.
pub(crate) const FAILURES_UNTIL_REFRESH: u32 = 3;

/// A partition's current stream, or the backoff until the next one is opened.
pub(crate) struct PartitionState {
    pub(crate) stream: Option<StreamId>,
    backoff: Backoff,
    resume_at: Option<Instant>,
    /// The start of the current series of failures, and the error to report.
    failing: Option<(Instant, ClientError)>,
}

impl PartitionState {
    pub(crate) fn new(router: &Router) -> Self {
        Self { stream: None, backoff: Backoff::new(router.retry()), resume_at: None, failing: None }
    }

    /// Returns true if the partition has no stream and its backoff is over.
    pub(crate) fn wants_stream(&mut self, now: Instant) -> bool {
        self.resume_at = self.resume_at.filter(|at| *at > now);
        self.stream.is_none() && self.resume_at.is_none()
    }

    /// Records that no node is reachable for the partition. It is retried after `pause`, or when the routes change.
    pub(crate) fn lacks_route(&mut self, now: Instant, pause: Duration, error: impl FnOnce() -> ClientError) {
        self.failing.get_or_insert_with(|| (now, error()));
        self.resume_at = Some(now + pause);
    }

    /// Records a success, which resets the backoff.
    pub(crate) fn record_success(&mut self) {
        self.failing = None;
        self.backoff.reset();
    }

    /// Records that the partition's stream ended, and starts the backoff before the next one.
    pub(crate) fn lose(&mut self, lived: Duration, error: &ClientError) {
        self.stream = None;
        let life_min = if error.is(Reason::NoLeader) { LEADER_PROVEN_AFTER } else { STREAM_LIFE_MIN };
        if lived > life_min {
            self.record_success();
        }
        self.fail(error);
    }

    pub(crate) fn fail(&mut self, error: &ClientError) {
        let now = Instant::now();
        let pause = self.backoff.after(error);
        self.resume_at = (!pause.is_zero()).then(|| now + pause);
        let since = self.failing.as_ref().map_or(now, |(since, _)| *since);
        self.failing = Some((since, error.clone()));
    }

    /// Ends the backoff early.
    pub(crate) fn resume(&mut self) {
        self.resume_at = None;
    }

    /// Clears the recorded failure and ends the backoff.
    pub(crate) fn forget_failures(&mut self) {
        self.failing = None;
        self.resume_at = None;
    }

    pub(crate) fn failures(&self) -> u32 {
        self.backoff.failures()
    }

    /// Returns the start of the current series of failures, and the error to report.
    pub(crate) fn failing(&self) -> Option<&(Instant, ClientError)> {
        self.failing.as_ref()
    }

    pub(crate) fn resume_at(&self) -> Option<Instant> {
        self.resume_at
    }
}
