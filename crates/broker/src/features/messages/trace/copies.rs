//! Finds the copies of a traced message: the messages that a route forwarded, that a transaction published while it
//! acknowledged the message, or that became its dead letter.
//!
//! The log entry that acknowledged the message holds the new messages, but not their offsets. They are found by their
//! time and content in the destination's log.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use futures::future::join_all;
use quorate_model::partition::commit::GroupCommit;
use quorate_model::partition::subscription::{DeadLetterOutbox, Position};
use quorate_model::partition::trace::{Event, History};
use quorate_model::partition::{Acknowledged, Payload, Transaction};
use quorate_model::{BatchError, Offset, PartitionCommand, PartitionId, Record, Strategy, SubscriptionInfo};
use quorate_proto::v1;

use super::Tracer;
use crate::features::routes::task::rule::Rule;
use crate::log::convert;
use crate::log::read::{Fetched, Start};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;

/// The most copies that are reported for one subscription.
const COPIES_MAX: usize = 20;

/// The most bytes of transactions that one trace keeps while it searches the log.
pub(super) const KEPT_BYTES_MAX: usize = 16 << 20;

/// The transactions that acknowledged the message in one subscription, by the index of their event in the history.
/// There can be several, because a seek has the message delivered again. `None` stands for a transaction that didn't
/// fit into [`KEPT_BYTES_MAX`].
#[derive(Clone, Default)]
pub(super) struct Commits(BTreeMap<usize, Option<PartitionCommand>>);

impl Commits {
    /// Passes a command to a history, and keeps it if it is a transaction that adds an event.
    pub(super) fn follow(&mut self, history: &mut History, command: &PartitionCommand, free_bytes: &mut usize) {
        let before = history.events.len();
        let was_committed = matches!(history.events.last(), Some((_, Event::Committed)));
        history.follow(command);
        if was_committed && !matches!(history.events.get(before - 1), Some((_, Event::Committed))) {
            // The transaction has turned out to be rejected.
            self.0.remove(&(before - 1));
        }
        let is_transaction = matches!(
            command,
            PartitionCommand::Transact(_) | PartitionCommand::TransactRoute(_) | PartitionCommand::GroupCommit(_)
        );
        if is_transaction && history.events.len() > before {
            let left = free_bytes.checked_sub(command.encode().len());
            *free_bytes = left.unwrap_or(0);
            self.0.insert(before, left.map(|_| command.clone()));
        }
    }
}

/// The first [`COPIES_MAX`] copies that one subscription has made, and the number of further copies.
#[derive(Default)]
pub(super) struct Copies {
    made: Vec<MessageCopy>,
    omitted: u64,
}

impl Copies {
    /// Adds a copy. `make` is called only if it is within the limit.
    fn add(&mut self, make: impl FnOnce() -> Option<MessageCopy>) {
        if self.made.len() < COPIES_MAX {
            self.made.extend(make());
        } else {
            self.omitted += 1;
        }
    }
}

/// A copy of the traced message, whose offset isn't known yet.
#[derive(Clone)]
struct MessageCopy {
    kind: &'static str,
    to: PartitionId,
    /// The copy's content. For a dead letter, this has only the time and the attributes that identify it.
    record: Record,
    /// The number of equal messages that precede the copy in its partition, which the search must skip.
    equal_before: usize,
}

const DEAD_LETTER: &str = "dead_letter";

impl MessageCopy {
    /// The message at a position of a batch.
    fn at(kind: &'static str, to: PartitionId, batch: &[Record], position: usize) -> Option<Self> {
        let record = batch.get(position)?.clone();
        let equal_before = batch[..position].iter().filter(|other| is_equal(other, &record)).count();
        Some(Self { kind, to, record, equal_before })
    }

    fn matches(&self, record: &Record) -> bool {
        if self.kind == DEAD_LETTER {
            self.record.attributes.iter().all(|attribute| record.attributes.contains(attribute))
        } else {
            is_equal(&self.record, record)
        }
    }
}

impl Tracer<'_> {
    /// Lists the copies that one subscription has made of `record`. A transaction counts as one omitted copy if it
    /// wasn't kept, or if the deadline has passed.
    pub(super) fn copies(
        &self,
        info: &SubscriptionInfo,
        position: Position,
        record: &Record,
        history: &History,
        commits: &Commits,
        until: Deadline,
    ) -> Result<Copies, BatchError> {
        let mut copies = Copies::default();
        for command in commits.0.values() {
            let (transaction, more) = match command.as_ref().filter(|_| !until.expired()) {
                Some(PartitionCommand::Transact(transaction)) => (transaction, &[][..]),
                Some(PartitionCommand::TransactRoute(it)) => (&it.transaction, &it.copies[..]),
                Some(PartitionCommand::GroupCommit(commit)) => {
                    self.add_published(info, position, commit, &mut copies)?;
                    continue;
                }
                _ => {
                    copies.omitted += 1;
                    continue;
                }
            };
            self.routed(info, position, record, transaction, more)?.into_iter().for_each(|it| copies.add(|| Some(it)));
        }
        let letters = history.events.iter().filter(|(_, event)| matches!(event, Event::DeadLettered(_))).count();
        (0..letters).for_each(|nth| copies.add(|| self.dead_letter(info, record, nth)));
        Ok(copies)
    }

    /// The copies in a route's transaction. `more` are further destinations of its first batch.
    fn routed(
        &self,
        info: &SubscriptionInfo,
        position: Position,
        record: &Record,
        transaction: &Transaction,
        more: &[PartitionId],
    ) -> Result<Vec<MessageCopy>, BatchError> {
        let inputs = transaction.acknowledged.as_ref().map_or(&[][..], |it| &it.positions);
        let map = self.session.cluster.map.current();
        let route = map.routes.get(&info.id);
        let transform = |rule: Rule| {
            rule.transform(self.partition.topic.as_str(), self.partition.id, self.offset, record.clone()).ok()
        };
        let expected = route.and_then(|route| transform(Rule::of(route).ok()?));
        let mut made = Vec::new();
        for (to, batch) in &transaction.batches {
            let records = records_of(batch)?;
            // A batch with a copy of every input has the copies in the order of the inputs. In a smaller batch, the
            // copy is found by applying the route's rule to the traced message, and comparing contents.
            let found = if records.len() == inputs.len() {
                inputs.iter().position(|input| *input == position)
            } else {
                expected.as_ref().and_then(|expected| records.iter().position(|it| has_same_content(it, expected)))
            };
            made.extend(found.and_then(|found| MessageCopy::at("route", *to, &records, found)));
        }
        if let Some(first) = made.first().cloned() {
            made.extend(more.iter().map(|to| MessageCopy { to: *to, ..first.clone() }));
        }
        if route.is_some_and(|route| route.strategy != Strategy::All) && inputs.len() > 1 {
            made.truncate(1);
        }
        Ok(made)
    }

    /// Adds the messages that were published by the transaction that acknowledged the traced message.
    fn add_published(
        &self,
        info: &SubscriptionInfo,
        position: Position,
        commit: &GroupCommit,
        copies: &mut Copies,
    ) -> Result<(), BatchError> {
        let acknowledges = |it: &Acknowledged| it.subscription == info.id && it.positions.contains(&position);
        let outputs = commit.acknowledged.iter().position(acknowledges).and_then(|nth| commit.outputs.get(nth));
        for output in outputs.into_iter().flatten() {
            let found = match output.batch {
                Some(nth) => commit.elsewhere.get(nth as usize).map(|(to, batch)| (*to, batch)),
                None => commit.here.as_ref().map(|batch| (self.partition.id, batch)),
            };
            let Some((to, batch)) = found else { continue };
            let records = records_of(batch)?;
            let positions = (output.position as usize..records.len()).take(output.count as usize);
            positions.for_each(|position| copies.add(|| MessageCopy::at("transaction", to, &records, position)));
        }
        Ok(())
    }

    /// Describes the message's dead letter, which has the message's time, and attributes that name its origin.
    fn dead_letter(&self, info: &SubscriptionInfo, record: &Record, equal_before: usize) -> Option<MessageCopy> {
        let map = self.session.cluster.map.current();
        let topic = map.topic_by_id(info.dead_letter.as_ref()?.topic)?;
        let producer = DeadLetterOutbox::producer(info.id, self.partition.id);
        let index = u32::try_from(producer.get() % u64::from(topic.partition_count().max(1))).ok()?;
        let origin = [
            ("quorate.subscription", info.name.to_string()),
            ("quorate.source_partition", self.partition.id.index.to_string()),
            ("quorate.source_offset", self.offset.to_string()),
        ];
        let record = Record::new(record.timestamp_ms, "", origin.map(|(name, value)| (name.to_owned(), value)), "");
        Some(MessageCopy { kind: DEAD_LETTER, to: PartitionId::new(topic.id, index), record, equal_before })
    }

    /// Looks up the ids of the copies, and returns them with the number of the omitted ones.
    pub(super) async fn locate_all(
        &self,
        Copies { made, omitted }: Copies,
        until: Deadline,
    ) -> (Vec<v1::TraceCopy>, u64) {
        let mut locating = Vec::new();
        for copy in made {
            let map = self.session.cluster.map.current();
            if let Some(partition) = map.topic_by_id(copy.to.topic).and_then(|it| Partition::of(it, copy.to.index).ok())
            {
                locating.push(self.locate(copy, partition, until));
            }
        }
        (join_all(locating).await, omitted)
    }

    async fn locate(&self, copy: MessageCopy, partition: Partition, until: Deadline) -> v1::TraceCopy {
        let found = until.limit(self.search_for(&copy, &partition, until)).await;
        let offset = found.ok().and_then(Result::ok).flatten();
        v1::TraceCopy {
            kind: copy.kind.to_owned(),
            topic: partition.topic.to_string(),
            partition: partition.id.index,
            message_id: offset.map(|offset| convert::message_id(partition.id, offset)).unwrap_or_default(),
        }
    }

    async fn search_for(
        &self,
        copy: &MessageCopy,
        partition: &Partition,
        until: Deadline,
    ) -> Result<Option<Offset>, ApiError> {
        let mut fetch = self.session.fetch_from(partition, Start::Time(copy.record.timestamp_ms), until).await?;
        let decoder = self.session.cluster.reads.decoder();
        let mut to_skip = copy.equal_before;
        while let Some(fetched) = fetch.content.try_next().await? {
            let Fetched::Batch(stored) = fetched else { continue };
            let (records, _memory) = decoder.records(&stored, partition.id).await?;
            for (offset, _) in records.iter().filter(|(_, record)| copy.matches(record)) {
                if to_skip == 0 {
                    return Ok(Some(*offset));
                }
                to_skip -= 1;
            }
            tokio::task::consume_budget().await;
        }
        Ok(None)
    }
}

fn records_of(batch: &Payload) -> Result<Vec<Record>, BatchError> {
    batch.batch()?.records()
}

fn is_equal(one: &Record, other: &Record) -> bool {
    one.timestamp_ms == other.timestamp_ms && has_same_content(one, other)
}

fn has_same_content(one: &Record, other: &Record) -> bool {
    (&one.ordering_key, &one.attributes, &one.data) == (&other.ordering_key, &other.attributes, &other.data)
}
