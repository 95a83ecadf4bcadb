//! The replicated delivery state of subscriptions in one partition.
//!
//! A message is *settled* once it needs no further delivery: it was acknowledged, skipped or dead-lettered. Only the
//! leader knows which messages are in flight ([`deliver`]). After a failover, all unsettled messages are delivered,
//! with the attempt counts recorded here (docs/design/delivery.md).

mod apply;
mod backlog;
mod dead_letters;
pub mod deliver;
mod ends;
mod errors;
mod exclusions;
mod fate;
mod invariants;
mod outcomes;
mod redrive;
mod rewind;
mod settled;
mod snapshot;
mod state;
mod unmatched;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

pub(super) use apply::SettlementDetails;
pub use backlog::{ATTEMPTS_BUCKETS, BacklogStats};
pub use dead_letters::{DeadLetter, DeadLetterOutbox};
pub(super) use ends::EndsBySubscription;
pub use ends::{EndsStep, FilterVersion};
pub use exclusions::{Accounting, ExclusionCounters, Exclusions, Lost, limited_error};
pub use fate::{End, Fate, SkipReason};
pub use outcomes::{Outcomes, OutcomesBySubscription};
pub use quorate_types::position::{Lane, LanePosition, Position};
pub use redrive::{MessageRedrives, Redrive, RedriveLog, RedriveMessage};
pub use rewind::{OwedOffsets, REWIND_LEVEL, Rewind};
pub use settled::Settled;
pub use snapshot::{Snapshot, SubscriptionSnapshot};
pub use unmatched::{Unmatched, UnmatchedRange};

use super::{Acknowledged, OffsetFilter, TransactionRejected};
use crate::ids::{Offset, SubscriptionId};
use crate::sabotage::{Bug, is_planted};

/// The most bytes that all subscriptions of a partition may use to list the handled messages that they skip. A
/// subscription whose creation or seek would exceed this gets the handled messages again.
const SKIPPED_BYTES_MAX: usize = 4 << 20;

/// The state of one subscription in one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionState {
    /// Incremented by every seek, so that acks of earlier deliveries are rejected.
    generation: u32,
    /// Request id of the last seek, to deduplicate retries.
    last_seek: Option<u64>,
    /// The start offset: earlier messages are not delivered.
    start: Offset,
    lanes: BTreeMap<Lane, Settled>,
    /// Unsettled messages that were nacked or missed their ack deadline.
    retries: BTreeMap<Position, Retry>,
    outbox: DeadLetterOutbox,
    tally: DeliveryCounters,
    /// The messages that the subscription doesn't get, although they follow its start. These are the cancelled messages
    /// and, until the next seek, the jobs that were handled before the subscription was created. A seek to a snapshot
    /// restores the snapshot's, and a [`Rewind`] skips the older messages that aren't owed. A checkpoint stores this
    /// field separately, as [`SkippedBySubscription`].
    #[serde(skip)]
    pub(super) skipped: Option<Arc<OffsetFilter>>,
    /// The record of the messages that ended without an ack. A checkpoint stores this field separately, as
    /// [`OutcomesBySubscription`].
    #[serde(skip)]
    pub(super) outcomes: Option<Arc<Outcomes>>,
}

/// [`SubscriptionState::skipped`] of each subscription that skips any messages.
pub type SkippedBySubscription = BTreeMap<SubscriptionId, Arc<OffsetFilter>>;

/// The retry state of a message after a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    /// Number of delivery attempts; 0 after a redrive.
    pub attempts: u32,
    /// When the next attempt is due, by the leader's clock.
    pub due_ms: u64,
    /// When the message was first delivered.
    pub first_delivered_ms: u64,
    /// Size of the message's data.
    pub bytes: u32,
    /// When the message expires; 0: never.
    pub expires_ms: u64,
    /// Hash of the message's ordering key, if the subscription is ordered.
    pub key: Option<KeyHash>,
    /// The subscriber's error text. Empty: none was given.
    pub error: String,
}

/// The hash of an ordering key. A collision is harmless: the two keys just wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyHash(pub u64);

impl KeyHash {
    /// Hashes an ordering key; `None` if it is empty.
    pub fn of(key: &[u8]) -> Option<KeyHash> {
        (!key.is_empty()).then(|| KeyHash(xxh3_64(key)))
    }
}

/// The delivery outcomes of one subscription that the leader replicates in one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settlement {
    /// The subscription.
    pub subscription: SubscriptionId,
    /// The subscription's generation at the time of delivery.
    pub generation: u32,
    /// The newly settled positions, by priority lane.
    pub settled: BTreeMap<Lane, Settled>,
    /// Messages to redeliver.
    pub retries: Vec<(Position, Retry)>,
    /// Messages to dead-letter, which also settles them.
    pub dead: Vec<(Position, DeadLetter)>,
    /// Number of settled messages that were acknowledged.
    pub acknowledged: u64,
    /// Number of settled messages that had expired.
    pub expired: u64,
}

/// Cumulative counters of one subscription in one partition.
///
/// Settlements and imports can hold any counts, so the counters restart at zero after their maximum. Replicas of all
/// released versions do the same, and must reach the same state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryCounters {
    /// Messages acknowledged.
    pub acknowledged: u64,
    /// Failed delivery attempts.
    pub returned: u64,
    /// Number of messages that were dead-lettered.
    pub dead_lettered: u64,
    /// Messages that expired and were skipped.
    pub expired: u64,
    /// Messages that retention removed before they were settled.
    pub lost: u64,
}

/// Adds to a counter of [`DeliveryCounters`], which restarts at zero after its maximum.
fn count(counter: &mut u64, amount: u64) {
    *counter = counter.wrapping_add(amount);
}

/// The result of a successful subscription command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionChanged {
    /// The subscription's current generation.
    pub generation: u32,
}

/// Why a partition rejected a subscription command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SubscriptionRejected {
    /// The subscription hasn't started in this partition, or was deleted.
    #[error("subscription {subscription} is not known in this partition")]
    Unknown {
        /// The subscription.
        subscription: SubscriptionId,
    },
    /// The command's generation is stale, because the subscription has had a seek since.
    #[error("subscription {subscription} was moved since: its generation is {current}, not {presented}")]
    Moved {
        /// The subscription.
        subscription: SubscriptionId,
        /// The subscription's current generation.
        current: u32,
        /// The generation in the command.
        presented: u32,
    },
}

/// All subscriptions of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscriptions {
    states: BTreeMap<SubscriptionId, SubscriptionState>,
    /// Number of seeks and redrive commands, over all subscriptions.
    seeks: u64,
    /// The counters of subscriptions that have excluded messages. Encoded at the end of a checkpoint, if there are any.
    #[serde(skip)]
    pub(super) excluded: BTreeMap<SubscriptionId, ExclusionCounters>,
    /// The latest redrives. A checkpoint stores them after `excluded`.
    #[serde(skip)]
    pub(super) redrives: RedriveLog,
}

crate::inventory::classify!(Subscriptions {
    states: Positions,
    seeks: Statistics,
    excluded: Statistics,
    redrives: Statistics
});

impl Subscriptions {
    /// The state of one subscription.
    pub fn get(&self, subscription: SubscriptionId) -> Option<&SubscriptionState> {
        self.states.get(&subscription)
    }

    /// Number of subscriptions.
    pub fn len(&self) -> usize {
        self.states.len()
    }

    /// Whether the partition has no subscriptions.
    pub fn is_empty(&self) -> bool {
        self.states.is_empty()
    }

    /// The ids of all subscriptions.
    pub fn ids(&self) -> impl Iterator<Item = SubscriptionId> {
        self.states.keys().copied()
    }

    /// A counter that changes whenever any subscription has a seek or a redrive.
    pub fn seeks(&self) -> u64 {
        self.seeks
    }

    pub(super) fn states(&self) -> &BTreeMap<SubscriptionId, SubscriptionState> {
        &self.states
    }

    pub(super) fn skipped(&self) -> SkippedBySubscription {
        self.states.iter().filter_map(|(id, state)| Some((*id, state.skipped.clone()?))).collect()
    }

    pub(super) fn set_skipped(&mut self, all: SkippedBySubscription) {
        for (id, skipped) in all {
            self.states.entry(id).and_modify(|state| state.skipped = Some(skipped));
        }
    }

    /// Makes a subscription that skips no messages skip these, unless that would exceed [`SKIPPED_BYTES_MAX`].
    pub(super) fn set_skipped_if_room(&mut self, subscription: SubscriptionId, skipped: OffsetFilter) {
        let used: usize = self.skipped().values().map(|it| it.encoded_bytes()).sum();
        if used + skipped.encoded_bytes() <= SKIPPED_BYTES_MAX {
            self.set_skipped([(subscription, Arc::new(skipped))].into());
        }
    }

    pub(super) fn outcomes(&self) -> OutcomesBySubscription {
        self.states.iter().filter_map(|(id, state)| Some((*id, state.outcomes.clone()?))).collect()
    }

    pub(super) fn set_outcomes(&mut self, all: OutcomesBySubscription) {
        for (id, outcomes) in all {
            self.states.entry(id).and_modify(|state| state.outcomes = Some(outcomes));
        }
    }

    /// Replaces the states of all subscriptions by those that a backup or a mirror has exported from its source.
    pub(super) fn import(&mut self, states: BTreeMap<SubscriptionId, SubscriptionState>, log_start: Offset) {
        self.states = states;
        self.excluded.clear();
        for state in self.states.values_mut() {
            state.generation = 1;
            state.last_seek = None;
            // The imported intervals weren't built by `Settled::insert`, so they may overlap. Inserting them again
            // merges them.
            for settled in state.lanes.values_mut() {
                std::mem::take(settled).intervals().for_each(|places| settled.insert(places));
            }
            state.trim_to(log_start);
        }
        self.seeks += 1;
    }

    /// Starts a subscription, unless it exists. Messages that retention removed between `start` and `log_start` count
    /// as lost.
    pub(super) fn begin(
        &mut self,
        subscription: SubscriptionId,
        start: Offset,
        log_start: Offset,
    ) -> SubscriptionChanged {
        let state = self.states.entry(subscription).or_insert_with(|| SubscriptionState::begun(start, log_start));
        SubscriptionChanged { generation: state.generation }
    }

    /// Removes a subscription, if it exists.
    pub(super) fn end(&mut self, subscription: SubscriptionId) -> SubscriptionChanged {
        self.excluded.remove(&subscription);
        let ended = self.states.remove(&subscription);
        SubscriptionChanged { generation: ended.map_or(0, |state| state.generation) }
    }

    /// Returns the state of the subscription that a command changes. Fails if the subscription is unknown, or if the
    /// generation in the command isn't the current one.
    fn of_generation(
        &mut self,
        subscription: SubscriptionId,
        presented: u32,
    ) -> Result<&mut SubscriptionState, SubscriptionRejected> {
        let state = self.states.get_mut(&subscription).ok_or(SubscriptionRejected::Unknown { subscription })?;
        let current = state.generation;
        if current != presented {
            return Err(SubscriptionRejected::Moved { subscription, current, presented });
        }
        Ok(state)
    }

    /// Checks that a transaction may acknowledge these deliveries: their subscription exists, it has had no seek since
    /// they were delivered, and none of the messages is settled yet.
    pub(super) fn check_unsettled(&self, acknowledged: &Acknowledged) -> Result<(), TransactionRejected> {
        let Acknowledged { subscription, generation: presented, ref positions } = *acknowledged;
        let refused = TransactionRejected::Subscription;
        let unknown = || refused(SubscriptionRejected::Unknown { subscription });
        let state = self.states.get(&subscription).ok_or_else(unknown)?;
        let current = state.generation;
        if current != presented {
            return Err(refused(SubscriptionRejected::Moved { subscription, current, presented }));
        }
        let is_settled = |position: &&Position| state.is_settled(**position) && !is_planted(Bug::InputsTwice);
        match positions.iter().find(is_settled) {
            Some(position) => Err(TransactionRejected::Settled { position: *position }),
            None => Ok(()),
        }
    }

    /// Drops the dead letters with numbers below `next`, which are published.
    pub(super) fn dead_letters_sent(
        &mut self,
        subscription: SubscriptionId,
        next: u32,
    ) -> Result<SubscriptionChanged, SubscriptionRejected> {
        let state = self.states.get_mut(&subscription).ok_or(SubscriptionRejected::Unknown { subscription })?;
        state.outbox.sent(next);
        Ok(SubscriptionChanged { generation: state.generation })
    }

    /// Seeks a subscription, and starts it if needed. A retry of the last request changes nothing. Returns the start
    /// offset.
    pub(super) fn seek(&mut self, subscription: SubscriptionId, request: u64, to: Offset) -> Offset {
        let state = self.states.entry(subscription).or_insert_with(|| SubscriptionState::new(to));
        if state.last_seek != Some(request) {
            state.seek(request, to);
            self.seeks += 1;
        }
        state.start
    }

    /// Seeks a subscription to a snapshot. The start offset is kept within `log`, and the settled positions are clipped
    /// so that they hold no future message. `ends` are the ends of the priority lanes. Returns the start offset.
    pub(super) fn restore(
        &mut self,
        subscription: SubscriptionId,
        request: u64,
        snapshot: &Snapshot,
        log: Range<Offset>,
        ends: &BTreeMap<Lane, LanePosition>,
    ) -> Offset {
        let seeks = self.seeks;
        let start = self.seek(subscription, request, snapshot.start().min(log.end).max(log.start));
        if self.seeks > seeks
            && let Some(state) = self.states.get_mut(&subscription)
        {
            for (lane, places) in snapshot.settled(ends).chain(snapshot.settled_unreleased(ends, log.end)) {
                state.lanes.entry(lane).or_default().insert(places);
            }
            if let Some(skipped) = snapshot.skipped_within(start..log.end) {
                self.set_skipped_if_room(subscription, skipped);
            }
        }
        start
    }

    /// Drops the settled state. Used only by an injected bug.
    pub(super) fn sabotage(&mut self) {
        for state in self.states.values_mut() {
            state.lanes.clear();
            state.settle_before(state.start);
        }
    }

    /// Drops the state of messages before `log_start`, which retention has removed.
    pub(super) fn trim_to(&mut self, log_start: Offset) {
        self.states.values_mut().for_each(|state| state.trim_to(log_start));
    }
}
