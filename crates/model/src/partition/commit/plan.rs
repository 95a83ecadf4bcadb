//! The leader's side of a group commit: which requests go into the log entry, and the response to each.

use std::collections::{BTreeMap, BTreeSet};

use super::{Decision, Deduplication, GroupCommit, HalfMessage, Outcome, Output, Remembered, Request};
use crate::batch::BatchError;
use crate::ids::{Offset, PartitionId, SubscriptionId, TopicId};
use crate::limits::{DEDUPLICATION_MS, HALF_MESSAGES_BYTES_MAX, HALF_MESSAGES_MAX};
use crate::names::TopicName;
use crate::partition::outbox::bytes_of;
use crate::partition::streams::{Expected, StreamKey, Unchanged};
use crate::partition::subscription::Position;
use crate::partition::subscription::deliver::{Loans, Use};
use crate::partition::{Acknowledged, PartitionMachine, Payload, TransactionRejected};

/// The leader's answer to one request. [`Verdict::Accepted`] holds only once the entry is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Accepted, with one location per message of a [`Request::Publish`], one for the last event of a
    /// [`Request::Append`], or one per batch that any other request publishes.
    Accepted(Vec<MessageLocation>),
    /// A retry of a request that already succeeded.
    Repeated,
    /// The request conflicts with another request of this group commit, and waits for the next group commit.
    Deferred,
    /// The request is rejected and has no effect.
    Refused(TransactionRejected),
}

/// The location of a message, or of the first message of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageLocation {
    /// At this position among the messages that the entry appends to its own partition.
    Here(u32),
    /// A duplicate of the message at this position among those that the entry appends to its own partition.
    DuplicateHere(u32),
    /// A duplicate of the message at this offset.
    Duplicate(Offset),
    /// In an outbox entry that the group commit creates.
    Staged {
        /// Index among the group commit's outbox entries.
        nth: u32,
        /// Position of the first message in that outbox entry.
        position: u32,
        /// Number of messages that belong to the request.
        count: u32,
    },
}

/// The results of the leader's lookups for the requests of one group commit.
#[derive(Debug, Default)]
pub struct Lookup {
    /// The request ids that the partition remembers, as of the state that the plan is based on.
    pub ids: BTreeMap<u128, Remembered>,
    /// The current versions of the requests' streams. Empty streams are omitted.
    pub versions: BTreeMap<StreamKey, Offset>,
    /// The end of the log at the time when `versions` was looked up.
    pub end: Offset,
    /// The deduplication rules of the partition's topic.
    pub deduplication: Deduplication,
    /// The deleted topics among the destinations of the half messages that the requests publish.
    pub deleted_topics: BTreeSet<TopicId>,
}

/// A group commit under construction. Cheap enough to build under the state machine's lock, because [`Plan::finish`]
/// merges the batches later.
#[derive(Debug)]
pub struct Plan {
    primary: PartitionId,
    entry: GroupCommit,
    verdicts: Vec<Verdict>,
    here: Merge,
    /// Batches for other partitions, by destination, each with its index among the log entry's outbox entries.
    elsewhere: BTreeMap<PartitionId, (u32, Merge)>,
    known: Lookup,
    stalled: BTreeSet<PartitionId>,
    /// The deduplication ids that accepted requests have used, each with the position of its message in `here`. The
    /// next two fields hold their transaction ids and their acknowledged deliveries.
    messages: BTreeMap<u128, u32>,
    transactions: BTreeSet<u128>,
    deliveries: BTreeSet<(SubscriptionId, Position)>,
    /// Number of settled intervals that the accepted requests add, per subscription.
    new_intervals: BTreeMap<SubscriptionId, usize>,
    /// The streams that accepted appends have changed. The next field counts the events of those appends.
    streams: BTreeSet<StreamKey>,
    events: u32,
}

/// Batches to merge into one.
#[derive(Debug, Default)]
struct Merge {
    /// Each batch with the positions of the duplicates to leave out.
    parts: Vec<(Payload, BTreeSet<usize>)>,
    count: u32,
}

impl Plan {
    /// Accepts, defers or rejects each request, in order.
    pub fn new(machine: &PartitionMachine, known: Lookup, requests: &[&Request], now_ms: u64) -> Plan {
        let mut plan = Plan {
            primary: machine.partition(),
            entry: GroupCommit { time_ms: now_ms, seen: machine.commits().count(), ..GroupCommit::default() },
            verdicts: Vec::with_capacity(requests.len()),
            here: Merge::default(),
            elsewhere: BTreeMap::new(),
            known,
            stalled: machine.stalled(now_ms),
            messages: BTreeMap::new(),
            transactions: BTreeSet::new(),
            deliveries: BTreeSet::new(),
            new_intervals: BTreeMap::new(),
            streams: BTreeSet::new(),
            events: 0,
        };
        for request in requests {
            let verdict = plan.evaluate(machine, request).unwrap_or_else(Verdict::Refused);
            plan.verdicts.push(verdict);
        }
        plan.place_published(machine, requests);
        let GroupCommit { transactions, held, decided, .. } = &plan.entry;
        assert_eq!(transactions.len() + held.len() + decided.len(), plan.transactions.len(), "no id is used twice");
        assert!(plan.events <= plan.here.count, "every event is a message of the primary partition");
        plan
    }

    /// Whether any request was rejected. The leader must confirm that its state is current before it reports a
    /// rejection.
    pub fn refuses(&self) -> bool {
        self.verdicts.iter().any(|verdict| matches!(verdict, Verdict::Refused(_)))
    }

    /// Builds the entry, unless there is nothing to write, and returns it with a verdict for each request.
    pub fn finish(self, id: u128) -> Result<(Option<GroupCommit>, Vec<Verdict>), BatchError> {
        let here = (self.here.count > 0).then(|| self.here.build(self.primary)).transpose()?;
        let mut merges: Vec<_> = self.elsewhere.into_iter().collect();
        merges.sort_by_key(|(_, (nth, _))| *nth);
        debug_assert!(merges.iter().zip(0..).all(|((_, (nth, _)), index)| *nth == index), "the numbers have no gap");
        let elsewhere = merges.into_iter().map(|(to, (_, merge))| Ok((to, merge.build(to)?)));
        let elsewhere = elsewhere.collect::<Result<_, BatchError>>()?;
        let empty = GroupCommit { id, time_ms: self.entry.time_ms, seen: self.entry.seen, ..GroupCommit::default() };
        let entry = GroupCommit { id, here, elsewhere, messages: self.messages.into_iter().collect(), ..self.entry };
        let window_ms = Some(self.known.deduplication.window_ms).filter(|ms| *ms > DEDUPLICATION_MS);
        Ok(((entry != empty).then_some(GroupCommit { window_ms, ..entry }), self.verdicts))
    }

    fn evaluate(&mut self, machine: &PartitionMachine, request: &Request) -> Result<Verdict, TransactionRejected> {
        match request {
            Request::Publish { ids, batch, keyed_ids } => Ok(self.publish(ids, keyed_ids, batch)),
            Request::Append { id, key, expected, batch } => self.append(*id, *key, *expected, batch),
            Request::Commit { id: Some(id), .. } | Request::Hold { id, .. } | Request::Decide { id, .. }
                if self.transactions.contains(id) =>
            {
                Ok(Verdict::Deferred)
            }
            Request::Commit { id, acknowledged, batches } => self.commit(machine, *id, acknowledged.as_ref(), batches),
            Request::Hold { id, held } => self.hold(machine, *id, held),
            Request::Decide { id, topics, decision } => self.decide(machine, *id, topics, *decision),
        }
    }

    fn decide(
        &mut self,
        machine: &PartitionMachine,
        id: u128,
        topics: &[TopicName],
        decision: Decision,
    ) -> Result<Verdict, TransactionRejected> {
        let Some(held) = machine.commits().held().get(&id).filter(|held| held.topics == topics) else {
            return self.earlier(id, decision).ok_or(TransactionRejected::NotHeld);
        };
        if decision == Decision::Publish
            && let Some((_, name)) = held.destinations().find(|(topic, _)| self.known.deleted_topics.contains(topic))
        {
            return Err(TransactionRejected::DestinationDeleted { topic: name.clone() });
        }
        self.transactions.insert(id);
        self.entry.decided.push((id, decision));
        Ok(Verdict::Accepted(Vec::new()))
    }

    /// Accepts the messages of a publish, except the duplicates. A deduplication id is remembered under the hash of the
    /// id with the ordering key. This also looks for the hash of the id alone, which 0.1.0 stored, because a retry may
    /// span the upgrade.
    fn publish(&mut self, ids: &[Option<u128>], keyed_ids: &[Option<u128>], batch: &Payload) -> Verdict {
        let Deduplication { window_ms } = self.known.deduplication;
        // The hash without the ordering key also matches messages of other keys. So it counts only for the default
        // window, which is all that 0.1.0 promised.
        let unkeyed_ms = window_ms.min(DEDUPLICATION_MS);
        let mut places = Vec::with_capacity(ids.len());
        let mut duplicates = BTreeSet::new();
        for (position, id) in ids.iter().enumerate() {
            let keyed = keyed_ids.get(position).copied().flatten();
            let original = keyed.and_then(|keyed| self.original(keyed, window_ms));
            if let Some(original) = original.or_else(|| self.original((*id)?, unkeyed_ms)) {
                duplicates.insert(position);
                places.push(original);
                continue;
            }
            self.messages.extend(keyed.map(|id| (id, self.here.count)));
            places.push(MessageLocation::Here(self.here.count));
            self.here.count += 1;
        }
        if duplicates.len() < ids.len() {
            self.here.parts.push((batch.clone(), duplicates));
        }
        Verdict::Accepted(places)
    }

    fn append(
        &mut self,
        id: Option<u128>,
        key: StreamKey,
        expected: Expected,
        batch: &Payload,
    ) -> Result<Verdict, TransactionRejected> {
        if let Some(original) = id.and_then(|id| self.original(id, DEDUPLICATION_MS)) {
            return Ok(Verdict::Accepted(vec![original]));
        }
        if let Expected::Version(expected) = expected {
            // The append waits for the next group commit if this one has changed the stream, or may have: the messages
            // of other kinds of requests can have any key.
            if self.streams.contains(&key) || self.here.count > self.events {
                return Ok(Verdict::Deferred);
            }
            let current = self.known.versions.get(&key).copied();
            if current != expected {
                return Err(TransactionRejected::VersionMismatch { partition: self.primary, expected, current });
            }
            self.entry.unchanged.get_or_insert(Unchanged { since: self.known.end, keys: Vec::new() }).keys.push(key);
        }
        self.streams.insert(key);
        self.events += batch.count();
        self.here.push(batch);
        let last = self.here.count.saturating_sub(1);
        self.messages.extend(id.map(|id| (id, last)));
        Ok(Verdict::Accepted(vec![MessageLocation::Here(last)]))
    }

    /// Finds the first message with a deduplication id, unless it is older than the window.
    fn original(&self, id: u128, window_ms: u64) -> Option<MessageLocation> {
        match self.known.ids.get(&id) {
            Some(&Remembered { time_ms, outcome: Outcome::Appended(offset) })
                if self.entry.time_ms.saturating_sub(time_ms) < window_ms =>
            {
                Some(MessageLocation::Duplicate(offset))
            }
            _ => self.messages.get(&id).copied().map(MessageLocation::DuplicateHere),
        }
    }

    /// The verdict for a transaction that is already decided; `None` if it isn't.
    fn earlier(&self, id: u128, wanted: Decision) -> Option<Verdict> {
        let Outcome::Decided(first) = self.known.ids.get(&id)?.outcome else { return None };
        let agree = (first == Decision::Publish) == (wanted == Decision::Publish);
        Some(if agree { Verdict::Repeated } else { Verdict::Refused(TransactionRejected::Decided(first)) })
    }

    fn commit(
        &mut self,
        machine: &PartitionMachine,
        id: Option<u128>,
        acknowledged: Option<&Acknowledged>,
        batches: &[(PartitionId, Payload)],
    ) -> Result<Verdict, TransactionRejected> {
        if let Some(verdict) = id.and_then(|id| self.earlier(id, Decision::Publish)) {
            return Ok(verdict);
        }
        if id.is_some_and(|id| machine.commits().held().contains_key(&id)) {
            return Err(TransactionRejected::HalfMessage);
        }
        if batches.iter().any(|(to, _)| *to != self.primary) {
            self.check_capacity(machine, batches)?;
        }

        if let Some(acknowledged) = acknowledged {
            machine.subscriptions().check_unsettled(acknowledged)?;
            let new_intervals = self.check_positions(machine, acknowledged)?;
            let deliveries = || acknowledged.positions.iter().map(|position| (acknowledged.subscription, *position));
            if deliveries().any(|delivery| self.deliveries.contains(&delivery)) {
                return Ok(Verdict::Deferred);
            }
            self.deliveries.extend(deliveries());
            *self.new_intervals.entry(acknowledged.subscription).or_default() += new_intervals;
            self.entry.acknowledged.push(acknowledged.clone());
        }

        self.transactions.extend(id);
        self.entry.transactions.extend(id);

        let outputs: Vec<Output> = batches.iter().map(|(to, batch)| self.place(*to, batch)).collect();
        let locations = outputs.iter().map(|&Output { batch, position, count }| match batch {
            Some(nth) => MessageLocation::Staged { nth, position, count },
            None => MessageLocation::Here(position),
        });
        let verdict = Verdict::Accepted(locations.collect());
        if acknowledged.is_some() {
            self.entry.outputs.push(outputs);
        }
        Ok(verdict)
    }

    /// Checks the messages that a transaction acknowledges: each ack id must name a message that is in the log and, if
    /// delayed, already released for delivery. Returns how many *settled intervals* the acks add. A subscription stores
    /// its settled messages as such ranges, so an ack that touches no existing range makes its state larger.
    ///
    /// Only the leader checks this, and not the state machine: logs may already hold entries that fail the check, and
    /// every version must apply them alike.
    ///
    /// The dispatcher limits the number of intervals by holding back deliveries. That doesn't limit a transaction: it
    /// outlives leases and leaders, so its leases aren't checked, and it can acknowledge messages that were never
    /// delivered. So this function has a limit of its own, which keeps the checkpoint within its size. It is twice the
    /// dispatcher's, because the messages that the dispatcher skips are settled with a delay, and leave gaps until
    /// then.
    fn check_positions(
        &self,
        machine: &PartitionMachine,
        Acknowledged { subscription, positions, .. }: &Acknowledged,
    ) -> Result<usize, TransactionRejected> {
        let end = machine.next_offset();
        let subscriptions = machine.subscriptions();
        let is_deliverable = |position: &Position| position.is_possible(end) && machine.lanes().has_released(*position);
        if let Some(&position) = positions.iter().find(|position| !is_deliverable(position)) {
            return Err(TransactionRejected::NeverDelivered { position, end });
        }
        let state = subscriptions.get(*subscription).expect("`check_unsettled` found the subscription");
        let added = state.new_intervals(positions);
        let intervals = state.intervals() + self.new_intervals.get(subscription).unwrap_or(&0) + added;
        let used = Use { intervals, ..Use::default() };
        let limit = 2 * Loans::default().limits(subscriptions, *subscription, used).intervals;
        if added > 0 && intervals > limit {
            return Err(TransactionRejected::TooScattered { intervals: intervals as u64, limit: limit as u64 });
        }
        Ok(added)
    }

    /// Adds a transaction's batch to the messages for the partition `to`, and returns its location among them.
    fn place(&mut self, to: PartitionId, batch: &Payload) -> Output {
        if to == self.primary {
            return Output { batch: None, position: self.here.push(batch), count: batch.count() };
        }
        let next = self.staged();
        let (nth, merge) = self.elsewhere.entry(to).or_insert_with(|| (next, Merge::default()));
        Output { batch: Some(*nth), position: merge.push(batch), count: batch.count() }
    }

    fn hold(
        &mut self,
        machine: &PartitionMachine,
        id: u128,
        held: &HalfMessage,
    ) -> Result<Verdict, TransactionRejected> {
        let stored = machine.commits().held();
        if let Some(first) = stored.get(&id) {
            return if first.topics == held.topics {
                Ok(Verdict::Repeated)
            } else {
                Err(TransactionRejected::HalfMessage)
            };
        }
        if let Some(Remembered { outcome: Outcome::Decided(decision), .. }) = self.known.ids.get(&id) {
            return Err(TransactionRejected::Decided(*decision));
        }
        // Checked now, so that the later decision is never rejected for a full outbox.
        self.check_capacity(machine, &held.batches)?;
        let count = stored.len() + self.entry.held.len();
        let all = stored.values().chain(self.entry.held.iter().map(|(_, held)| held));
        let bytes: u64 = all.map(|held| bytes_of(&held.batches)).sum();
        if count >= HALF_MESSAGES_MAX || bytes + bytes_of(&held.batches) > HALF_MESSAGES_BYTES_MAX {
            return Err(TransactionRejected::TooManyHeld { count: count as u64, bytes });
        }
        self.transactions.insert(id);
        self.entry.held.push((id, HalfMessage { time_ms: self.entry.time_ms, ..held.clone() }));
        Ok(Verdict::Accepted(Vec::new()))
    }

    fn check_capacity(
        &self,
        machine: &PartitionMachine,
        batches: &[(PartitionId, Payload)],
    ) -> Result<(), TransactionRejected> {
        if batches.iter().any(|(to, _)| self.stalled.contains(to)) {
            return Err(TransactionRejected::Stalled);
        }
        machine.outgoing().check_capacity(batches)
    }

    /// Assigns locations to the half messages that this commit publishes. They enter the outbox after all other
    /// batches.
    fn place_published(&mut self, machine: &PartitionMachine, requests: &[&Request]) {
        let mut numbers = self.staged()..;
        for (request, verdict) in requests.iter().zip(&mut self.verdicts) {
            if let (Request::Decide { id, decision: Decision::Publish, .. }, Verdict::Accepted(places)) =
                (request, verdict)
            {
                let batches = machine.commits().held().get(id).into_iter().flat_map(|held| &held.batches);
                let numbered = batches.zip(&mut numbers);
                places.extend(numbered.map(|((_, batch), nth)| MessageLocation::Staged {
                    nth,
                    position: 0,
                    count: batch.count(),
                }));
            }
        }
    }

    /// The number of outbox entries that the accepted requests have created so far.
    fn staged(&self) -> u32 {
        u32::try_from(self.elsewhere.len()).expect("a cluster has fewer partitions")
    }
}

impl Merge {
    /// Adds a whole batch; returns the position of its first message.
    fn push(&mut self, batch: &Payload) -> u32 {
        let position = self.count;
        self.count += batch.count();
        self.parts.push((batch.clone(), BTreeSet::new()));
        position
    }

    fn build(self, to: PartitionId) -> Result<Payload, BatchError> {
        let kept = |(batch, left_out): (Payload, BTreeSet<usize>)| {
            if left_out.is_empty() {
                return Ok(batch);
            }
            let records = batch.batch()?.records()?.into_iter().enumerate();
            Payload::of(to, records.filter(|(position, _)| !left_out.contains(position)).map(|(_, record)| record))
        };
        Payload::merged(to, &self.parts.into_iter().map(kept).collect::<Result<Vec<_>, _>>()?)
    }
}
