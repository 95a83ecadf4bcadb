//! Group commits: transactions, half messages, appends to streams and deduplicated messages of many clients in one log
//! entry.
//!
//! The leader decides and the state machine verifies. The leader looks up the ids of all waiting [`Request`]s, drops
//! duplicates, and makes a [`Plan`] for the rest. Its entry records how many group commits the leader had seen. If
//! another one was applied in between, every replica rejects the entry, and the leader repeats the lookup. So no
//! replica decides by its own rows or clock.

mod half_messages;
mod ids;
mod plan;
mod request;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use self::half_messages::{CheckBack, Decision, HalfMessage, Handle};
pub use self::ids::{Deduplication, IdRows, Ids, Outcome, Remembered, append_key, deduplication_key};
pub use self::plan::{Lookup, MessageLocation, Plan, Verdict};
pub use self::request::Request;
use super::log_segments::Times;
use super::outbox::bytes_of;
use super::streams::Unchanged;
use super::{Acknowledged, PartitionMachine, Payload, TransactionRejected};
use crate::ids::{Offset, PartitionId};
use crate::machine::{Applied, Change};
use crate::reply::Reply;
use crate::sabotage::{Bug, is_planted};
pub use quorate_types::transaction::{HANDLE_ATTRIBUTE, partition_in_transaction, transaction_key};

/// The log entry of a group commit. It is applied atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupCommit {
    /// Identifies this group commit in the outbox entries that it creates.
    pub id: u128,
    /// The leader's wall-clock time.
    pub time_ms: u64,
    /// The value of [`Commits::count`] when the leader looked up the ids.
    pub seen: u64,
    /// Deliveries to acknowledge, none of them twice.
    pub acknowledged: Vec<Acknowledged>,
    /// Messages for this partition.
    pub here: Option<Payload>,
    /// Messages for other partitions. They enter the outbox, followed by the half messages that `decided` publishes.
    pub elsewhere: Vec<(PartitionId, Payload)>,
    /// Deduplication ids, each with the position of its message in `here`.
    pub messages: Vec<(u128, u32)>,
    /// Ids of the committed transactions.
    pub transactions: Vec<u128>,
    /// New half messages.
    pub held: Vec<(u128, HalfMessage)>,
    /// Decisions on half messages.
    pub decided: Vec<(u128, Decision)>,
    /// Streams whose versions the leader has checked. Encoded after the other fields, with a separate command tag.
    #[serde(skip)]
    pub unchanged: Option<Unchanged>,
    /// The topic's deduplication window, if ids must be kept for longer than by default. A commit that has this field
    /// gets a separate command tag, and the field is encoded after the others.
    #[serde(skip)]
    pub window_ms: Option<u64>,
    /// For each element of `acknowledged`, the messages that the same transaction publishes. Only message traces read
    /// them. A commit that has this field gets a separate command tag, and the field is encoded last.
    #[serde(skip)]
    pub outputs: Vec<Vec<Output>>,
}

/// The messages that one transaction of a group commit publishes to one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// The index of the messages' batch in [`GroupCommit::elsewhere`]; `None`: they are in [`GroupCommit::here`].
    pub batch: Option<u32>,
    /// The position of the first message in that batch.
    pub position: u32,
    /// The number of messages.
    pub count: u32,
}

/// The replicated state that group commits change, apart from the log and subscriptions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commits {
    count: u64,
    ids: Ids,
    held: BTreeMap<u128, HalfMessage>,
}

crate::inventory::classify!(Commits { count: Retries, ids: Retries, held: PendingTransactions });

impl Commits {
    /// How many group commits were applied.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The remembered deduplication ids and transaction ids.
    pub fn ids(&self) -> &Ids {
        &self.ids
    }

    /// Half messages that wait for their decision, by id.
    pub fn held(&self) -> &BTreeMap<u128, HalfMessage> {
        &self.held
    }

    pub(super) fn half_messages_mut(&mut self) -> &mut BTreeMap<u128, HalfMessage> {
        &mut self.held
    }

    pub(super) fn is_unused(&self) -> bool {
        self.count == 0
    }
}

impl PartitionMachine {
    /// Destinations that may get no new outbox entries for now, so that a partition that is down can't fill the outbox.
    pub fn stalled(&self, now_ms: u64) -> BTreeSet<PartitionId> {
        self.outgoing.stalled(self.commits.held.values().map(|held| bytes_of(&held.batches)).sum(), now_ms)
    }

    /// Applies a group commit. All checks run before the first change, so that a rejection has no effect.
    pub(super) fn apply_group_commit(&mut self, index: u64, commit: GroupCommit) -> Applied {
        let end = self.next_offset;
        let base = if commit.here.is_some() { self.append_offset() } else { end };
        let (outcome, mut changes, effects) = match (self.verify(&commit), &commit.here) {
            (Ok(()), Some(here)) => {
                match self.apply_append(index, commit.time_ms, here.0.clone(), super::producers::Source::Plain) {
                    Applied { reply: Reply::Partition(Err(rejected)), changes, effects } => {
                        (Err(TransactionRejected::Append(rejected)), changes, effects)
                    }
                    Applied { changes, effects, .. } => (Ok(()), changes, effects),
                }
            }
            (verified, _) => (verified, self.skip(index), Vec::new()),
        };
        if outcome.is_ok() {
            changes.extend(self.commit(commit, base).map(Change::Ids));
        } else {
            assert_eq!(self.next_offset, end, "a rejected group commit appends nothing");
        }
        Applied { reply: Reply::GroupCommitted(outcome.map(|()| base)), changes, effects }
    }

    fn verify(&self, commit: &GroupCommit) -> Result<(), TransactionRejected> {
        if commit.seen != self.commits.count && !is_planted(Bug::StaleLookupAccepted) {
            return Err(TransactionRejected::Stale);
        }
        let has_changed = |streams| !self.streams.confirms(streams, self.next_offset);
        if commit.unchanged.as_ref().is_some_and(has_changed) && !is_planted(Bug::VersionCheckedByLeaderOnly) {
            return Err(TransactionRejected::Stale);
        }
        commit.acknowledged.iter().try_for_each(|acknowledged| self.subscriptions.check_unsettled(acknowledged))
    }

    /// Applies the rest of a group commit, after its messages for this partition were appended at `base`.
    fn commit(&mut self, commit: GroupCommit, base: Offset) -> Option<IdRows> {
        let window_ms = commit.window_ms;
        let GroupCommit { id, time_ms, acknowledged, mut elsewhere, messages, transactions, held, decided, .. } =
            commit;
        self.commits.count += 1;
        acknowledged.iter().for_each(|acknowledged| self.acknowledge(acknowledged));
        for (id, held) in held {
            // Half messages count towards the size and the age of the log. Otherwise retention would never trim a log
            // that holds only discarded half messages.
            self.appended_bytes += bytes_of(&held.batches);
            self.open_times = Some(Times::with(self.open_times, time_ms));
            self.commits.held.insert(id, held);
        }
        for (id, decision) in &decided {
            if *decision == Decision::Publish {
                elsewhere.extend(self.commits.held.remove(id).into_iter().flat_map(|held| held.batches));
            } else if !is_planted(Bug::DecidedTwice) {
                self.commits.held.remove(id);
            }
        }
        self.outgoing.stage(id, time_ms, elsewhere);
        let at = |position: u32| Offset::new(base.get().saturating_add(position.into()));
        let messages = messages.into_iter().map(|(id, position)| (id, Outcome::Appended(at(position))));
        let decided = transactions.into_iter().map(|id| (id, Decision::Publish)).chain(decided);
        let ids = messages.chain(decided.map(|(id, decision)| (id, Outcome::Decided(decision))));
        self.commits.ids.remember(time_ms, window_ms, ids)
    }
}
