//! The consumers of a subscription in one partition, and their last error. The actor records them for the status.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_model::partition::subscription::deliver::SessionId;

use crate::limits::{PULLER_REMEMBERED_MS, PULLERS_MAX};

/// How a consumer receives messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConsumerKind {
    /// Its node runs an older version, which doesn't report the kind.
    #[default]
    Unknown,
    Stream,
    Pull,
    Push,
    Route,
}

/// The description of a consumer that a subscription's status lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConsumerIdentity {
    pub(crate) kind: ConsumerKind,
    /// Empty: anonymous, or the broker itself.
    pub(crate) caller: String,
    /// The client's IP address.
    pub(crate) address: String,
    /// The node that the client is connected to.
    pub(crate) node: u64,
}

/// A consumer, and when it first attached.
pub(crate) type Connected = (Arc<ConsumerIdentity>, u64);

/// Shared by an actor and its handles.
#[derive(Clone, Default)]
pub(super) struct Activity(Arc<Mutex<Recorded>>);

#[derive(Default)]
struct Recorded {
    sessions: BTreeMap<SessionId, Connected>,
    /// The first and the last pull of each worker. A pull's session lasts only for its request.
    pullers: BTreeMap<Arc<ConsumerIdentity>, (u64, u64)>,
    last_error: String,
}

impl ConsumerIdentity {
    /// A worker of the broker itself.
    pub(crate) fn of_broker(kind: ConsumerKind, node: quorate_model::NodeId) -> Arc<Self> {
        Arc::new(Self { kind, node: node.get(), ..Self::default() })
    }
}

impl Activity {
    pub(super) fn joined(&self, session: SessionId, consumer: &Arc<ConsumerIdentity>, now_ms: u64) {
        let mut recorded = self.lock();
        if consumer.kind != ConsumerKind::Pull {
            recorded.sessions.insert(session, (Arc::clone(consumer), now_ms));
        } else if let Some((_, last_ms)) = recorded.pullers.get_mut(consumer) {
            *last_ms = now_ms;
        } else {
            recorded.forget_pullers(now_ms);
            if recorded.pullers.len() < PULLERS_MAX {
                recorded.pullers.insert(Arc::clone(consumer), (now_ms, now_ms));
            }
        }
    }

    pub(super) fn left(&self, session: SessionId) {
        self.lock().sessions.remove(&session);
    }

    pub(super) fn failed(&self, error: &str) {
        if !error.is_empty() {
            error.clone_into(&mut self.lock().last_error);
        }
    }

    /// The consumers, and the error text of the last nack that had one.
    pub(super) fn report(&self, now_ms: u64) -> (Vec<Connected>, String) {
        let mut recorded = self.lock();
        recorded.forget_pullers(now_ms);
        let pullers = recorded.pullers.iter().map(|(consumer, (first_ms, _))| (Arc::clone(consumer), *first_ms));
        (recorded.sessions.values().cloned().chain(pullers).collect(), recorded.last_error.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Recorded> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Recorded {
    fn forget_pullers(&mut self, now_ms: u64) {
        self.pullers.retain(|_, (_, last_ms)| now_ms.saturating_sub(*last_ms) < PULLER_REMEMBERED_MS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pulling_worker_counts_once_until_a_minute_after_its_last_pull() {
        let of = |kind| Arc::new(ConsumerIdentity { kind, ..ConsumerIdentity::default() });
        let activity = Activity::default();
        activity.joined(SessionId(1), &of(ConsumerKind::Stream), 5);
        for (session, now_ms) in [(SessionId(2), 10), (SessionId(3), 1_000)] {
            activity.joined(session, &of(ConsumerKind::Pull), now_ms);
            activity.left(session);
        }
        let stream = (of(ConsumerKind::Stream), 5);
        assert_eq!(activity.report(60_999).0, [stream.clone(), (of(ConsumerKind::Pull), 10)]);
        assert_eq!(activity.report(61_000).0, [stream]);
        activity.left(SessionId(1));
        assert_eq!(activity.report(61_000).0, []);
    }
}
