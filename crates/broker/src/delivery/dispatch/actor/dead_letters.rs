//! Publishes dead letters, one after another, to the topic that the subscription names.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::FutureExt;
use quorate_consensus::{RaftGroup, Repeats};
use quorate_model::batch::kafka::{omit_headers, partition_for_record};
use quorate_model::limits::ATTRIBUTES_MAX;
use quorate_model::partition::subscription::{DeadLetter, DeadLetterOutbox};
use quorate_model::provenance::{SHARE_GROUP_PREFIX, is_provenance};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{
    AppendRejected, Appended, ClusterMap, Codec, DeliveryOptions, PartitionCommand, PartitionId, ProducerId,
    ProducerStamp, Record, RecordBatch, RecordBatchBuilder, SubscriptionInfo, TopicState, TopicUse,
};
use tokio::time::Instant;
use tracing::warn;

use super::proposing::{beside, confirmed, propose};
use super::{DispatchLoop, End};
use crate::delivery::dispatch::redrive::holder_of;
use crate::log::append::Append;
use crate::log::rules::{Origin, TopicRules};
use crate::platform::deadline::Deadline;
use crate::platform::limits::{DEAD_LETTER_PAUSE, SETTLEMENT_TIMEOUT};
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

/// The longest time for which a dead letter waits for the creation of its holder.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(1);

/// Rate-limits warnings about unpublished dead letters. It is global, because retries run every second and span actors.
static DELAYED: LazyLock<Repeats> = LazyLock::new(Repeats::default);

impl DispatchLoop {
    /// Starts publishing the oldest pending dead letter.
    pub(super) async fn publish_dead_letters(&mut self) -> Result<(), End> {
        if self.letter.is_some() || self.letters_at.is_none_or(|at| at > Instant::now()) {
            return Ok(());
        }
        self.letters_at = None;
        let subscription = self.subscription;
        let first = self.group.look(|machine| {
            let outbox = machine.subscriptions().get(subscription)?.outbox();
            outbox.letters().next().map(|(number, letter)| (number, letter.clone()))
        });
        let Some((number, letter)) = first.flatten() else { return Ok(()) };

        let map = Arc::clone(&self.map.borrow());
        let info = map.subscription_by_id(subscription).ok_or(End::Deleted)?;
        let is_removed = letter.offset < self.progress.borrow().log_start;
        if is_removed || (info.dead_letter.is_some() && self.group.is_deleted(letter.offset)) {
            // During an import, the cluster that the topic comes from empties the outbox.
            if !map.is_importing(info.topic) {
                self.drop_letter(number, &letter, is_removed);
            }
            return Ok(());
        }
        let Some(policy) = &info.dead_letter else { return self.reopen_dead_letters(info).await };

        // If the topic is missing or being imported, or a permission is revoked, the letter stays in the outbox. The
        // next change of the cluster map triggers a retry.
        let topic = map.topic_by_id(policy.topic);
        let Some(topic) = topic.filter(|topic| !map.is_importing(topic.id)) else { return Ok(()) };
        if self.lacks_permission(&map, info, topic) {
            return Ok(());
        }

        let record = match self.records.record(letter.offset).await {
            Err(error) if error.reason() == quorate_model::Reason::TierUnavailable => {
                self.letters_at = Some(self.letter_sent(Err(End::Letter(error.message().to_owned())))?);
                return Ok(());
            }
            read => read.map_err(End::Read)?,
        };
        let append = self.letter_append(&map, info, topic, number, &letter, record)?;

        let group = self.group.clone();
        let cluster = Arc::clone(&self.cluster);
        let done = self.dead_letter_command(number, false);
        let unheld = (holder_of(&map, topic).is_none() && !map.catalog.is_retired(topic.id)).then(|| Arc::clone(topic));
        self.letter = Some(beside(Letter { group, cluster, unheld, append, done }.send()).boxed());
        Ok(())
    }

    /// Starts dropping the oldest dead letter, whose message retention has removed or a user has deleted. Nothing is
    /// published, so this needs neither the dead-letter topic nor a permission.
    ///
    /// `is_removed` says that the log start has passed the message. The letter then counts as lost, unless the message
    /// had been deleted before.
    fn drop_letter(&mut self, number: u32, letter: &DeadLetter, is_removed: bool) {
        let was_deleted = self.group.look(|machine| machine.was_deleted_before_trim(letter.offset));
        let is_lost = is_removed && was_deleted != Some(true);
        if is_lost {
            let partition = self.partition.label();
            let subscription = self.subscription;
            let offset = letter.offset;
            warn!(partition, %subscription, %offset, "retention removed a dead letter before it was published");
        }

        let done = propose(self.group.clone(), self.dead_letter_command(number, is_lost));
        self.letter = Some(async { confirmed(done.await?) }.boxed());
    }

    /// Whether the subscription has lost the permission to read its own topic or to publish to the dead-letter `topic`.
    fn lacks_permission(&self, map: &ClusterMap, info: &SubscriptionInfo, topic: &TopicState) -> bool {
        let is_revoked = |used| map.revoked(self.subscription, used).is_some();
        is_revoked(TopicUse::Read(info.topic)) || is_revoked(TopicUse::Publish(topic.id))
    }

    /// Builds the append of the dead letter `number` to `topic`. `record` is the letter's original message.
    fn letter_append(
        &mut self,
        map: &ClusterMap,
        info: &SubscriptionInfo,
        topic: &TopicState,
        number: u32,
        letter: &DeadLetter,
        record: Record,
    ) -> Result<LetterAppend, End> {
        let rules = TopicRules::of_topic(&self.cluster, topic, Origin::DeadLetter);
        let record = rules.adapted(record);
        let registers = self.cluster.blobs.needs_registration(topic.id, &record);
        let index = place(map, topic, &self.partition, info, &record);

        // An earlier attempt, perhaps of an earlier leader, may have stored the letter already. If the topic's
        // settings have changed since, that attempt may have chosen another partition, so all others are asked
        // first.
        let may_be_repeated = self.last_letter.replace(number).is_none_or(|last| last == number);
        let mut probes = Vec::new();
        if may_be_repeated && map.topic_updated_ms(topic) > letter.returned_ms.max(topic.created_ms) {
            let producer = DeadLetterOutbox::producer(self.subscription, self.partition.id);
            let others = (0..topic.partition_count()).filter(|other| *other != index);
            probes = others.map(|other| probe(&rules, topic, other, producer, number)).collect::<Result<_, _>>()?;
        }

        let partition = Partition::of(topic, index).map_err(|error| End::Letter(error.message().to_owned()))?;
        let batch = letter_batch(map, partition.id, &self.partition, info, number, letter, record)?;
        let append = append_of(&rules, batch, letter.returned_ms)?;
        Ok(LetterAppend { partition, append, probes, registers })
    }

    /// Handles the result of publishing a dead letter. Returns when to check for the next one.
    pub(super) fn letter_sent(&mut self, sent: Result<(), End>) -> Result<Instant, End> {
        match sent {
            Ok(()) => Ok(Instant::now()),
            Err(End::Letter(why)) => {
                let partition = self.partition.label();
                let subscription = self.subscription;
                if let Some(times) = DELAYED.note(0, &format!("{partition} {subscription} {why}")) {
                    warn!(partition, %subscription, why, times, "dead letter not published yet, retrying");
                }
                Ok(Instant::now() + DEAD_LETTER_PAUSE)
            }
            Err(end) => Err(end),
        }
    }
}

/// A dead letter that is being published.
struct Letter {
    group: RaftGroup,
    cluster: Arc<Cluster>,
    /// The dead-letter topic, if no subscription holds its letters yet.
    unheld: Option<Arc<TopicState>>,
    append: LetterAppend,
    /// The command that drops the dead letter from the outbox.
    done: PartitionCommand,
}

/// The append of a dead letter to its topic, and the steps that must precede it.
struct LetterAppend {
    partition: Partition,
    append: Append,
    /// A [`probe`] for each other partition of the topic, if an earlier attempt may have stored the letter there.
    probes: Vec<(Partition, Append)>,
    /// Whether the message refers to a blob, so that the destination topic must first be registered as a user of blobs.
    registers: bool,
}

impl Letter {
    /// Publishes the dead letter and records that in the source partition. Both steps are idempotent, also across
    /// leaders.
    async fn send(self) -> Result<(), End> {
        // The holder comes first, because the subscription may be deleted as soon as its letter is stored. If that
        // fails, the task for retention keeps the topic's messages, tries again, and logs the error.
        if let Some(topic) = &self.unheld {
            _ = self.cluster.hold_dead_letters(topic, Deadline::after(HOLDER_TIMEOUT)).await;
        }
        self.append.send(&self.cluster).await?;
        confirmed(propose(self.group, self.done).await?)
    }
}

impl LetterAppend {
    /// Appends the dead letter, unless another partition of its topic has it already.
    async fn send(self, cluster: &Cluster) -> Result<(), End> {
        let mut is_stored = false;
        for (partition, probe) in self.probes {
            let answer = cluster.append_own(&partition, probe, SETTLEMENT_TIMEOUT).await;
            is_stored |= has_letter(&answer.map_err(|error| End::Letter(error.message().to_owned()))?);
        }
        if is_stored {
            return Ok(());
        }

        if self.registers {
            let registered = cluster.blobs.register(cluster.map.current(), self.partition.id.topic).await;
            registered.map_err(|error| End::Letter(error.message().to_owned()))?;
        }
        match cluster.append_own(&self.partition, self.append, SETTLEMENT_TIMEOUT).await {
            // `Fenced` means that a later dead letter is in the topic. Letters are sent in order, so this one is
            // there too.
            Ok(Ok(_) | Err(AppendRejected::Fenced { .. })) => Ok(()),
            // An earlier attempt has stored it, when the topic had other settings.
            Ok(Err(AppendRejected::SequenceConflict { .. })) => Ok(()),
            Ok(Err(rejected)) => Err(End::Letter(format!("{}: {rejected}", self.partition.label()))),
            Err(error) => Err(End::Letter(error.message().to_owned())),
        }
    }
}

/// Chooses the partition of a dead letter. Unless the topic places messages by key, all dead letters of one
/// subscription and source partition go to the same partition. Every leader must choose alike, because only the
/// partition that has stored a letter recognises its repetition.
fn place(
    map: &ClusterMap,
    topic: &TopicState,
    source: &Partition,
    subscription: &SubscriptionInfo,
    record: &Record,
) -> u32 {
    let count = topic.partition_count().max(1);
    if topic.id.has_fixed_placement() {
        partition_for_record(topic.id, record, count).unwrap_or(source.id.index % count)
    } else if map.keeps_source_partition(topic.id) {
        source.id.index % count
    } else {
        let producer = DeadLetterOutbox::producer(subscription.id, source.id);
        u32::try_from(producer.get() % u64::from(count)).unwrap_or(0)
    }
}

/// Builds an append that asks a partition whether it has the dead letter `number`. The append is always refused,
/// because it skips a sequence number, and the refusal tells which letter the partition has stored last.
fn probe(
    rules: &TopicRules<'_>,
    topic: &TopicState,
    index: u32,
    producer: ProducerId,
    number: u32,
) -> Result<(Partition, Append), End> {
    let partition = Partition::of(topic, index).map_err(|error| End::Letter(error.message().to_owned()))?;
    let stamp = ProducerStamp { id: producer, epoch: number, base_sequence: 2 };
    let batch =
        RecordBatchBuilder::new(partition.id, Codec::None, Some(stamp)).build_with(&[Record::new(0, "", [], "")]);
    Ok((partition, append_of(rules, batch.map_err(|error| End::Letter(error.to_string()))?, 0)?))
}

fn append_of(rules: &TopicRules<'_>, batch: RecordBatch, time_ms: u64) -> Result<Append, End> {
    let batch = rules.accept_own(batch).map_err(|error| End::Letter(error.message().to_owned()))?;
    Ok(Append::of_broker(&batch, time_ms))
}

/// Whether the answer to a [`probe`] shows that the partition has stored that dead letter, or a later one.
fn has_letter(answer: &Result<Appended, AppendRejected>) -> bool {
    matches!(answer, Err(AppendRejected::SequenceGap { expected: 1, .. } | AppendRejected::Fenced { .. }))
}

/// Builds the batch for a dead letter.
fn letter_batch(
    map: &ClusterMap,
    to: PartitionId,
    source: &Partition,
    subscription: &SubscriptionInfo,
    number: u32,
    letter: &DeadLetter,
    record: Record,
) -> Result<RecordBatch, End> {
    let broken = |error: &dyn std::fmt::Display| End::Letter(error.to_string());
    let producer = DeadLetterOutbox::producer(subscription.id, source.id);
    let stamp = ProducerStamp { id: producer, epoch: number, base_sequence: 0 };
    let stamp = (!is_planted(Bug::DeadLetterTwice)).then_some(stamp);
    let mut batch = RecordBatchBuilder::new(to, Codec::None, stamp);

    let mut record = with_provenance(record, source, subscription, letter);
    if let Some(group) = map.share_group_of(subscription) {
        add_share_group_headers(&mut record, source, group, letter);
    }
    batch.push(record).map_err(|error| broken(&error))?;
    batch.build().map_err(|error| broken(&error))
}

/// Adds the dead letter's origin and history as `quorate.*` attributes. Those beyond the attribute limit are omitted,
/// the last ones first.
fn with_provenance(
    mut record: Record,
    source: &Partition,
    subscription: &SubscriptionInfo,
    letter: &DeadLetter,
) -> Record {
    const PREFIX: &str = "quorate.";
    // Clear the delay, which has passed, and the expiry, which applied only to the original subscription.
    record.options = DeliveryOptions { priority: record.options.priority, ..DeliveryOptions::default() };
    let DeadLetter { offset, attempts, first_delivered_ms, returned_ms, error } = letter;
    record.attributes.retain(|(name, _)| !is_provenance(name));
    let provenance = [
        ("source_topic", source.topic.to_string()),
        ("source_partition", source.id.index.to_string()),
        ("source_offset", offset.to_string()),
        ("subscription", subscription.name.to_string()),
        ("attempts", attempts.to_string()),
        ("last_error", error.clone()),
        ("first_delivered_ms", first_delivered_ms.to_string()),
        ("last_returned_ms", returned_ms.to_string()),
    ];
    // Make room for the first four of these attributes, because a redrive needs them to find the original message.
    omit_headers(&mut record.attributes, ATTRIBUTES_MAX - 4);
    let room = ATTRIBUTES_MAX - record.attributes.len();
    record.attributes.extend(provenance.into_iter().take(room).map(|(name, value)| (format!("{PREFIX}{name}"), value)));
    record.attributes.sort();
    record
}

/// Adds the headers that Kafka gives the dead letters of a share group, as far as the attribute limit allows.
fn add_share_group_headers(record: &mut Record, source: &Partition, group: &str, letter: &DeadLetter) {
    record.attributes.retain(|(name, _)| !name.starts_with(SHARE_GROUP_PREFIX));
    let headers = [
        ("topic", source.topic.to_string()),
        ("partition", source.id.index.to_string()),
        ("offset", letter.offset.to_string()),
        ("group", group.to_owned()),
        ("delivery.count", letter.attempts.to_string()),
        ("message", letter.error.clone()),
    ];
    let room = ATTRIBUTES_MAX - record.attributes.len();
    record
        .attributes
        .extend(headers.into_iter().take(room).map(|(name, value)| (format!("{SHARE_GROUP_PREFIX}{name}"), value)));
    record.attributes.sort();
}
