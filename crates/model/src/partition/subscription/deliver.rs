//! Message dispatch: the leader's in-memory state of one subscription in one partition.
//!
//! A [`Dispatcher`] lasts no longer than its leader's term. It does no IO and reads no clock. It requests reads
//! ([`Dispatcher::wants`]), is fed their results and the subscribers' acks and nacks, and returns deliveries
//! ([`Dispatcher::take`]).
//!
//! State that must survive a failover is returned as a [`Settlement`]. The caller proposes it and reports the commit
//! ([`Dispatcher::confirmed`]). Only then are acks confirmed, retries scheduled, and ordering keys unblocked. If a
//! settlement fails to commit, the caller replaces the dispatcher.
//!
//! ```text
//!  unread ─► ready ─► in flight ─► acknowledged ─► settled
//!              ▲          └─► returned ─► scheduled ─┐
//!              └──── queued behind its key ◄─────────┘
//! ```

mod adapting;
mod breaker;
mod cancelling;
mod consumers;
mod controlling;
mod crashes;
mod delivering;
mod dispatch_limits;
mod estimated;
mod excluding;
mod given_up;
mod invariants;
mod key_queues;
mod latency;
mod leases;
mod loans;
mod pace;
mod pending;
mod proposing;
mod reading;
mod ready;
mod recalling;
mod sessions;
mod settling;
mod steps;
mod transferring;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use breaker::BreakerState;
pub use cancelling::Inspection;
pub use consumers::{ConsumerFigures, ConsumerId, ConsumerState};
pub use dispatch_limits::{DeliveryLimit, DispatchLimits, KeyLimits};
pub use excluding::Exclusion;
pub use latency::AckLatency;
pub use loans::{Loans, Use};
pub use pending::{Answer, Outcome};
pub use recalling::{CancelMode, Notice, NoticeKind};
pub use sessions::Credits;
pub use steps::StepAttempt;
pub use transferring::TransferredLeases;

use self::breaker::Breaker;
use self::given_up::GivenUp;
use self::key_queues::KeyQueues;
use self::leases::Leases;
use self::pending::{OnCommit, Pending};
use self::ready::ReadyQueue;
use self::sessions::Sessions;
use super::{Exclusions, KeyHash, Lane, LanePosition, Position, Retry, Settled, SubscriptionState};
pub use crate::ack_id::LeaseId;
use crate::ids::{Offset, SubscriptionId};
use crate::partition::trace::Observation;
use crate::partition::{OffsetFilter, OffsetSet};
use crate::policy::RetryPolicy;
use crate::record::Record;
use crate::sabotage::{Bug, is_planted};

/// Identifies a session: one stream or one pull through which a subscriber gets messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub u64);

/// Identifies a request that waits for an [`Answer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WaiterId(pub u64);

/// The subscription's delivery settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliverySettings {
    /// How long a message may be in flight, unless its lease is extended.
    pub ack_deadline_ms: u64,
    /// The backoff after a nack or a missed ack deadline.
    pub retry: RetryPolicy,
    /// Attempts after which a message is dead-lettered; `None`: no limit.
    pub max_attempts: Option<u32>,
    /// Whether messages of one key keep their order.
    pub ordered: bool,
}

/// A read that the dispatcher requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextRead {
    /// The next messages of a priority lane.
    Lane {
        /// The priority lane, and the position to start at.
        from: Position,
        /// The exclusive end of the read.
        upto: LanePosition,
    },
    /// Messages of one ordering key that overflowed its queue and must be reread.
    Key {
        /// The key.
        key: KeyHash,
        /// The priority lane, and the position to start at.
        from: Position,
        /// The exclusive end of the read.
        upto: LanePosition,
    },
}

/// A message that was read and matches the subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The message's position in its priority lane.
    pub place: LanePosition,
    /// The message's size and expiry.
    pub meta: MessageMeta,
    /// Hash of the message's ordering key, if it has one.
    pub key: Option<KeyHash>,
}

impl Candidate {
    /// Builds the candidate for the record at this position of its priority lane.
    pub fn of(place: LanePosition, record: &Record) -> Candidate {
        let bytes = u32::try_from(record.data.len()).unwrap_or(u32::MAX);
        let meta = MessageMeta { bytes, expires_ms: record.options.expire_at_ms };
        Candidate { place, meta, key: KeyHash::of(&record.ordering_key) }
    }
}

/// The size and expiry of a message, which dispatch needs without its payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageMeta {
    /// Size of the message's data.
    pub bytes: u32,
    /// When the message expires; 0: never.
    pub expires_ms: u64,
}

impl MessageMeta {
    fn has_expired(self, time_of_day_ms: u64) -> bool {
        (1..=time_of_day_ms).contains(&self.expires_ms) && !is_planted(Bug::ExpiredDelivered)
    }
}

/// How a delivery relates to earlier deliveries of its ordering key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyOrder {
    /// The message has no key, or the subscription is unordered.
    #[default]
    None,
    /// All earlier deliveries of the key are settled or were recalled.
    First,
    /// The message directly follows the key's previous delivery, to the same session.
    Next,
}

/// A message on its way to a subscriber.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The receiving session.
    pub session: SessionId,
    /// The lease that identifies this delivery.
    pub lease: LeaseId,
    /// The message's position.
    pub position: Position,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// The error text of the last nack.
    pub error: String,
    /// Whether the previous attempt may have crashed its consumer, so that no other handler may run beside this one.
    pub run_alone: bool,
    /// How many attempts may follow this one; `None`: no limit.
    pub attempts_left: Option<u32>,
    /// Size of the message's data.
    pub bytes: u32,
    /// Lets a subscriber detect which earlier deliveries of the ordering key were recalled.
    pub key_order: KeyOrder,
}

/// Why a message is returned without an ack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Return {
    /// The attempt failed.
    Failed {
        /// The pause before the next attempt; `None`: as the retry policy says.
        pause_ms: Option<u64>,
        /// The subscriber's error text.
        error: String,
    },
    /// The attempt ended without an ack or a nack, so the message may have crashed its consumer. This is treated like
    /// `Failed`, and the next attempt runs alone.
    Unanswered {
        /// The pause before the next attempt; `None`: as the retry policy says.
        pause_ms: Option<u64>,
        /// How the attempt ended. If this is empty, the message keeps its earlier error text.
        error: String,
    },
    /// The application didn't process the message, so the attempt doesn't count.
    Untouched,
    /// The attempt failed, and the subscriber says that another attempt would fail too. This is treated like `Failed`
    /// if the subscription makes no dead letters.
    DeadLetter {
        /// The subscriber's error text.
        error: String,
    },
    /// The subscriber asks for a later delivery. This is treated like `Failed`, except that neither the consumer's
    /// results nor the circuit breaker count it as a failure.
    Postponed {
        /// The pause before the next delivery.
        pause_ms: u64,
        /// The subscriber's reason for the delay, which is stored as the error text.
        error: String,
    },
}

/// A dispatcher's current counts, for monitoring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// Messages in flight.
    pub in_flight: usize,
    /// The messages in flight whose leases outlast a transfer of leadership. Native pulls have such leases, and the
    /// members of a share group don't.
    pub kept_leases: usize,
    /// Messages that wait for their next attempt.
    pub scheduled: usize,
    /// Messages that are ready for delivery.
    pub ready: usize,
    /// Messages in the queues of blocked ordering keys. Those that have overflowed a queue aren't counted.
    pub waiting_for_key: usize,
    /// The time of the oldest delivery that is in flight.
    pub oldest_delivery_ms: Option<u64>,
    /// The number of sessions.
    pub sessions: usize,
    /// The state of the circuit breaker.
    pub breaker: BreakerState,
    /// The limit that holds back messages, and its value.
    pub reached_limit: Option<(DeliveryLimit, u64)>,
}

/// Dispatches the messages of one subscription in one partition. See the module documentation.
#[derive(Clone, Debug)]
pub struct Dispatcher {
    subscription: SubscriptionId,
    generation: u32,
    rules: DeliverySettings,
    bounds: DispatchLimits,
    /// Settled positions, including uncommitted changes.
    settled: BTreeMap<Lane, Settled>,
    /// Messages with failed attempts, including uncommitted changes.
    retries: BTreeMap<Position, Retry>,
    /// The retries whose last counted attempt was [`Return::Unanswered`].
    suspects: BTreeSet<Position>,
    /// Messages below this offset are not delivered.
    floor: Offset,
    /// See [`SubscriptionState::skipped`].
    skipped: Option<Arc<OffsetFilter>>,
    /// The messages that were cancelled through this dispatcher. It skips them like those in `skipped`.
    cancelled: OffsetSet,
    /// The cancelled messages that belong to the proposed settlement, until [`Dispatcher::cancellations`] takes them.
    cancellations: OffsetSet,
    recalls: recalling::Recalls,
    /// The position up to which each priority lane is readable.
    ends: BTreeMap<Lane, LanePosition>,
    /// The position up to which each priority lane has been read.
    read: BTreeMap<Lane, LanePosition>,
    ready: ReadyQueue,
    /// The messages that wait for their next attempt, ordered by the time at which it is due.
    schedule: BTreeSet<(u64, Position)>,
    given_up: GivenUp,
    leases: Leases,
    /// The lowest lease id that this dispatcher issues itself. Lower ids belong to leases that an earlier leader has
    /// transferred.
    first_own_lease: LeaseId,
    /// Returned messages, each with its last lease and the ordering key that it blocks. Used to accept late acks.
    /// A message that was in flight behind another of its key has no entry, because its ack could overtake that one.
    last_leases: BTreeMap<Position, (LeaseId, Option<KeyHash>)>,
    key_queues: KeyQueues,
    sessions: Sessions,
    pending: Pending,
    /// Actions to run when the proposed settlement commits.
    proposed: Option<OnCommit>,
    answers: Vec<Answer>,
    /// Delivery times and outcomes for message traces, to be logged with the proposed settlement.
    observed: Vec<Observation>,
    /// The messages of the next settlement that the filter has excluded.
    exclusions: Exclusions,
    /// The messages for which the filter fails, and which can't become dead letters, each with its expiry time if it
    /// has one. No lane is read beyond such a message.
    blocking: BTreeMap<Position, Option<u64>>,
    /// Whether a retry from an earlier leader is due, but waits until the messages before it have been read.
    is_catching_up: bool,
    /// The messages before this offset can't be read at the moment, so they are held back.
    unreadable_before: Offset,
    /// Whether expired messages are settled although no session asks for messages.
    is_expiring: bool,
    /// Number of dead letters that are committed but not yet published.
    dead_letters: usize,
    /// How many more dead letters the state machine can number. At zero, messages are retried instead.
    dead_letter_numbers_left: u32,
    /// See [`Dispatcher::set_time_of_day`].
    time_of_day_ms: Option<u64>,
    is_paused: bool,
    breaker: Option<Breaker>,
    consumers: consumers::Consumers,
    /// The best results among the consumers, as of the last call of [`Dispatcher::compare_consumers`].
    best: consumers::Best,
    /// For each failed message that isn't in flight again yet, the consumer that its retry should avoid.
    failed_at: BTreeMap<Position, adapting::FailedAt>,
    /// The failed steps of sagas, by ordering key.
    failed_steps: BTreeMap<KeyHash, steps::FailedStep>,
    /// The time of the last delivery.
    delivered_ms: u64,
}

/// Empty key queues, in which the keys of a subscription's retries are outstanding.
fn key_queues_of(state: &SubscriptionState, rules: &DeliverySettings, bounds: DispatchLimits) -> KeyQueues {
    let mut key_queues = KeyQueues::new(bounds.keys);
    for (position, retry) in state.retries() {
        if let Some(key) = retry.key.filter(|_| rules.ordered) {
            key_queues.mark_outstanding(key, *position);
        }
    }
    key_queues
}

impl Dispatcher {
    /// Creates a dispatcher that will deliver all unsettled messages. Leases are numbered from `first_lease`, which
    /// distinguishes them from those of another dispatcher in the same term.
    pub fn new(
        subscription: SubscriptionId,
        rules: DeliverySettings,
        bounds: DispatchLimits,
        state: &SubscriptionState,
        first_lease: LeaseId,
    ) -> Self {
        let mut dispatcher = Self {
            key_queues: key_queues_of(state, &rules, bounds),
            subscription,
            generation: state.generation(),
            rules,
            bounds,
            floor: state.start(),
            skipped: state.skipped().cloned(),
            cancelled: OffsetSet::default(),
            cancellations: OffsetSet::default(),
            recalls: recalling::Recalls::default(),
            ends: BTreeMap::new(),
            read: BTreeMap::new(),
            settled: state.lanes().clone(),
            retries: state.retries().clone(),
            suspects: crashes::suspects_of(state),
            ready: ReadyQueue::default(),
            schedule: state.retries().iter().map(|(position, retry)| (retry.due_ms, *position)).collect(),
            given_up: GivenUp::default(),
            leases: Leases::from(first_lease),
            first_own_lease: LeaseId(0),
            last_leases: BTreeMap::new(),
            sessions: Sessions::default(),
            pending: Pending::default(),
            proposed: None,
            answers: Vec::new(),
            observed: Vec::new(),
            exclusions: Exclusions::default(),
            blocking: BTreeMap::new(),
            is_catching_up: false,
            unreadable_before: Offset::ZERO,
            is_expiring: false,
            dead_letters: state.outbox().len(),
            dead_letter_numbers_left: u32::MAX - state.outbox().next_number(),
            time_of_day_ms: None,
            is_paused: false,
            breaker: None,
            consumers: consumers::Consumers::default(),
            best: consumers::Best::default(),
            failed_at: BTreeMap::new(),
            failed_steps: BTreeMap::new(),
            delivered_ms: 0,
        };

        dispatcher.skip_below_floor();
        dispatcher
    }

    /// Replaces the delivery settings. In-flight messages keep their deadlines.
    pub fn set_settings(&mut self, rules: DeliverySettings) {
        self.rules = rules;
    }

    /// Replaces the limits, except those for ordering keys.
    pub fn set_limits(&mut self, bounds: DispatchLimits) {
        self.bounds = bounds;
    }

    /// The current limits.
    pub fn bounds(&self) -> DispatchLimits {
        self.bounds
    }

    /// Sets the number of dead letters that are committed but not yet published.
    pub fn set_dead_letters(&mut self, waiting: usize) {
        self.dead_letters = waiting;
    }

    /// Sets the wall-clock time for message expiry, which may differ from the clock for leases and retries.
    pub fn set_time_of_day(&mut self, time_ms: u64) {
        self.time_of_day_ms = Some(time_ms);
    }

    /// The current counts, for monitoring.
    pub fn gauges(&self) -> Gauges {
        Gauges {
            in_flight: self.leases.len(),
            kept_leases: self.leases.kept_count(),
            scheduled: self.schedule.len(),
            ready: self.ready.len() + self.key_queues.following(),
            waiting_for_key: self.key_queues.blocked(),
            oldest_delivery_ms: self.leases.iter().next().map(|(_, lease)| lease.delivered_ms),
            sessions: self.sessions.len(),
            breaker: self.breaker.as_ref().map_or(BreakerState::None, |breaker| breaker.state(&self.leases)),
            reached_limit: self.reached_limit(),
        }
    }

    /// Messages and bytes in flight to a session.
    pub fn in_flight(&self, session: SessionId) -> (u64, u64) {
        self.sessions.in_flight(session)
    }

    /// The attempt number and the delivery time of a message, if it is in flight.
    pub fn delivery_of(&self, position: Position) -> Option<(u32, u64)> {
        let lease = self.leases.get(self.leases.at(position)?)?;
        Some((lease.attempt, lease.delivered_ms))
    }

    /// Whether there is a session, and a message that is ready or due and may be delivered.
    pub fn has_ready(&self, now_ms: u64) -> bool {
        let due = self.schedule.first().is_some_and(|(due_ms, _)| *due_ms <= now_ms);
        self.sessions.len() > 0 && (due || self.has_readable()) && self.may_deliver(now_ms)
    }

    /// The time of the next lease expiry, due retry, probe or recall. Ignores retries and probes that are already due
    /// at `now_ms`, because those wait for a subscriber and not for a timer.
    pub fn next_due_ms(&self, now_ms: u64) -> Option<u64> {
        let later = (now_ms.saturating_add(1), Position::at(Offset::ZERO));
        let due = self.schedule.range(later..).next().map(|(due_ms, _)| *due_ms);
        let probe = self.breaker.as_ref().and_then(Breaker::next_probe_ms).filter(|probe_ms| *probe_ms > now_ms);
        let others = [probe, self.recheck_ms(now_ms), self.leases.first_deadline_ms(), self.recalls.next_due_ms()];
        others.into_iter().flatten().chain(due).min()
    }
}

#[cfg(test)]
mod tests;
