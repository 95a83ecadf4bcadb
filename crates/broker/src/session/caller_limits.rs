//! Keeps one caller from using up a limit of the node: finds the caller's part of each limit, and paces its publishes.

use super::Session;
use crate::access::pacing::Publisher;
use crate::routing::caller_limits::CallerLimit;
use crate::routing::read_budget::Reads;

impl Session {
    /// The caller's share of the node's limits.
    #[must_use]
    pub fn caller_limit(&self) -> CallerLimit {
        self.caller.caller_limit(&self.cluster.map.current(), &self.cluster.caller_limits)
    }

    /// The node's read limits, with this caller's share.
    pub(crate) fn reads(&self) -> Reads {
        self.cluster.reads.of(self.caller_limit())
    }

    /// The publisher that this session's batches are paced as: its caller, or else its connection.
    fn paced_publisher(&self) -> Option<Publisher> {
        match self.caller.identity(&self.cluster.map.current()) {
            Some(identity) => Some(Publisher::Caller(identity)),
            None => self.connection.as_ref().map(|connection| Publisher::Connection(connection.number())),
        }
    }

    /// Waits while the caller has so much in flight that it would delay other publishers. A front end calls this just
    /// before it submits a batch, and reads no further batch meanwhile, so that the backlog waits at the sender.
    pub async fn await_turn(&self) {
        let pacing = &self.broker.access.pacing;
        if pacing.is_active()
            && let Some(publisher) = self.paced_publisher()
        {
            // The future is boxed. Otherwise the timers of this rare wait would enlarge the future of every publish.
            Box::pin(pacing.turn(&publisher)).await;
        }
    }
}
