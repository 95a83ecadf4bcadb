//! The consumers of a subscription in one partition, and the last error that any of them has reported. The dispatch
//! actor records them, and a request for the subscription's status reads them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_model::partition::subscription::deliver::{ConsumerFigures, ConsumerId, ConsumerState, SessionId};

use crate::platform::limits::{PULLER_REMEMBERED_MS, PULLERS_MAX};

/// How a consumer receives messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConsumerKind {
    /// The consumer's node has named no kind that this node knows.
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
    /// The name that the client gave, if any.
    pub(crate) name: String,
    /// The name of the authenticated caller. It is empty for an anonymous client, and for the broker itself.
    pub(crate) caller: String,
    /// The client's IP address.
    pub(crate) address: String,
    /// The node that the client is connected to.
    pub(crate) node: u64,
    /// Whether the consumer is a member of a share group. A member is always connected to the partition's leader.
    pub(crate) is_share_member: bool,
}

/// A consumer in a subscription's status.
#[derive(Clone, Debug)]
pub(crate) struct Connected {
    pub(super) id: ConsumerId,
    pub(crate) identity: Arc<ConsumerIdentity>,
    /// When the consumer first attached, in ms since 1970.
    pub(crate) since_ms: u64,
    pub(crate) figures: ConsumerFigures,
}

/// The consumers of one dispatch actor. Clones share the data: the actor writes it, and its handles read it.
#[derive(Clone, Default)]
pub(super) struct ConsumerStats(Arc<Mutex<KnownConsumers>>);

#[derive(Default)]
struct KnownConsumers {
    sessions: BTreeMap<SessionId, Connected>,
    /// Each worker that pulls, and the time of its last pull. A pull's session lasts only for its request.
    pullers: BTreeMap<Arc<ConsumerIdentity>, (Connected, u64)>,
    figures: BTreeMap<ConsumerId, ConsumerFigures>,
    last_error: String,
}

impl ConsumerIdentity {
    /// The identity of a consumer that the broker runs itself, such as the worker of a route or of a push subscription.
    pub(crate) fn of_broker(kind: ConsumerKind, node: quorate_model::NodeId) -> Arc<Self> {
        Arc::new(Self { kind, node: node.get(), ..Self::default() })
    }
}

/// Names the consumer in a sentence, such as `worker "web-1" (key:billing) at 10.0.0.7`.
impl fmt::Display for ConsumerIdentity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            ConsumerKind::Push => return write!(formatter, "the push endpoint"),
            ConsumerKind::Route => return write!(formatter, "the route"),
            _ if self.name.is_empty() => write!(formatter, "a worker")?,
            _ => write!(formatter, "worker {:?}", self.name)?,
        }
        if !self.caller.is_empty() {
            write!(formatter, " ({})", self.caller)?;
        }
        if !self.address.is_empty() {
            write!(formatter, " at {}", self.address)?;
        }
        Ok(())
    }
}

impl ConsumerStats {
    /// Records a new session, and returns the id of its consumer. All pulls with the same identity count as one
    /// consumer. Returns `None` for a new worker that pulls if [`PULLERS_MAX`] are known already.
    pub(super) fn joined(
        &self,
        session: SessionId,
        identity: &Arc<ConsumerIdentity>,
        now_ms: u64,
    ) -> Option<ConsumerId> {
        let mut recorded = self.0.lock();
        let id = ConsumerId(session.0);
        let new = Connected { id, identity: Arc::clone(identity), since_ms: now_ms, figures: Default::default() };
        if identity.kind != ConsumerKind::Pull {
            recorded.sessions.entry(session).or_insert(new);
        } else if let Some((known, last_ms)) = recorded.pullers.get_mut(identity) {
            *last_ms = now_ms;
            return Some(known.id);
        } else if recorded.pullers.len() < PULLERS_MAX {
            recorded.pullers.insert(Arc::clone(identity), (new, now_ms));
        } else {
            return None;
        }
        Some(id)
    }

    /// Removes a session, and returns the id of its consumer. Returns `None` for a pull, whose consumer stays listed.
    pub(super) fn left(&self, session: SessionId) -> Option<ConsumerId> {
        self.0.lock().sessions.remove(&session).map(|it| it.id)
    }

    /// Removes and returns the workers that haven't pulled lately.
    pub(super) fn forget_pullers(&self, now_ms: u64) -> Vec<ConsumerId> {
        let mut recorded = self.0.lock();
        let gone = recorded.pullers.extract_if(.., |_, (_, last_ms)| !is_recent(*last_ms, now_ms));
        gone.map(|(_, (puller, _))| puller.id).collect()
    }

    pub(super) fn identity(&self, consumer: ConsumerId) -> Option<Arc<ConsumerIdentity>> {
        let recorded = self.0.lock();
        let mut all = recorded.sessions.values().chain(recorded.pullers.values().map(|(puller, _)| puller));
        all.find(|connected| connected.id == consumer).map(|connected| Arc::clone(&connected.identity))
    }

    pub(super) fn set_figures(&self, figures: BTreeMap<ConsumerId, ConsumerFigures>) {
        self.0.lock().figures = figures;
    }

    pub(super) fn failed(&self, error: &str) {
        if !error.is_empty() {
            error.clone_into(&mut self.0.lock().last_error);
        }
    }

    /// Returns the consumers, with the unhealthy ones first, and the error text of the last nack that had a text.
    pub(super) fn report(&self, now_ms: u64) -> (Vec<Connected>, String) {
        let recorded = self.0.lock();
        let pullers = recorded.pullers.values().filter(|(_, last_ms)| is_recent(*last_ms, now_ms)).map(|(it, _)| it);
        let mut all: Vec<Connected> = recorded.sessions.values().chain(pullers).cloned().collect();
        all.iter_mut().for_each(|it| it.figures = recorded.figures.get(&it.id).copied().unwrap_or_default());
        all.sort_by_key(|it| it.figures.state == ConsumerState::Healthy);
        (all, recorded.last_error.clone())
    }
}

fn is_recent(pulled_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(pulled_ms) < PULLER_REMEMBERED_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pulling_worker_counts_once_until_a_minute_after_its_last_pull() {
        let of = |kind| Arc::new(ConsumerIdentity { kind, ..ConsumerIdentity::default() });
        let consumer_stats = ConsumerStats::default();
        consumer_stats.joined(SessionId(1), &of(ConsumerKind::Stream), 5);
        for (session, now_ms) in [(SessionId(2), 10), (SessionId(3), 1_000)] {
            assert_eq!(consumer_stats.joined(session, &of(ConsumerKind::Pull), now_ms), Some(ConsumerId(2)));
            assert_eq!(consumer_stats.left(session), None);
        }
        let listed =
            |now_ms| Vec::from_iter(consumer_stats.report(now_ms).0.iter().map(|it| (it.identity.kind, it.since_ms)));
        assert_eq!(listed(60_999), [(ConsumerKind::Stream, 5), (ConsumerKind::Pull, 10)]);
        assert_eq!(listed(61_000), [(ConsumerKind::Stream, 5)]);
        assert_eq!(consumer_stats.forget_pullers(61_000), [ConsumerId(2)]);
        assert_eq!(consumer_stats.left(SessionId(1)), Some(ConsumerId(1)));
        assert_eq!(listed(61_000), []);
    }
}
