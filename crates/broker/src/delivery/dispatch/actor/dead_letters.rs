//! Publishes dead letters, one batch after another, to the topic that the subscription names.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::FutureExt;
use quorate_consensus::{RaftGroup, Repeats};
use quorate_model::batch::kafka::{omit_headers, partition_for_record};
use quorate_model::limits::{ATTRIBUTES_MAX, DEAD_LETTERS_SHARED, MERGED_BYTES_MAX, MESSAGE_BYTES_CAP};
use quorate_model::partition::subscription::{Accounting, DeadLetter, DeadLetterOutbox};
use quorate_model::provenance::{SHARE_GROUP_PREFIX, is_provenance};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{
    AppendRejected, BatchError, ClusterMap, Codec, DeliveryOptions, PartitionCommand, ProducerId, ProducerStamp,
    Record, RecordBatch, RecordBatchBuilder, SubscriptionId, SubscriptionInfo, TopicState, TopicUse,
};
use tokio::time::Instant;
use tracing::warn;

use super::proposing::{beside, confirmed, propose};
use super::{DispatchLoop, End};
use crate::delivery::dispatch::redrive::holder_of;
use crate::log::append::Append;
use crate::log::rules::checked::Checked;
use crate::log::rules::{Origin, TopicRules};
use crate::platform::deadline::Deadline;
use crate::platform::limits::{DEAD_LETTER_PAUSE, SETTLEMENT_TIMEOUT};
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

/// The longest time for which a dead letter waits for the creation of its holder.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(1);

/// The most log reads that extend one run. Each may be slow, and the actor handles no ack or extension meanwhile.
const RUN_READS_MAX: usize = 8;

/// Rate-limits warnings about unpublished dead letters. It is global, because retries run every second and span actors.
static DELAYED: LazyLock<Repeats> = LazyLock::new(Repeats::default);

impl DispatchLoop {
    /// Starts publishing the oldest pending dead letters.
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
        // An earlier attempt, perhaps of an earlier leader, may have stored the letter already.
        let may_be_repeated = self.last_letter.take().is_none_or(|last| last >= number);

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
        let cluster = Arc::clone(&self.cluster);
        let source = self.partition.clone();
        let mut run = Run::of(&map, &cluster, topic, &source, info, (number, &letter), record);
        // While the destination fails, the retries must not read all letters again and again.
        if !may_be_repeated && map.writable_level() >= DeadLetterOutbox::BATCH_LEVEL {
            self.extend_run(&mut run).await;
        }
        self.last_letter = Some(run.last);

        // If the topic's settings have changed since, the earlier attempt may have chosen another partition.
        let may_be_elsewhere = map.topic_updated_ms(topic) > letter.returned_ms.max(topic.created_ms);
        let append = run.append(may_be_repeated && may_be_elsewhere)?;
        let group = self.group.clone();
        let unheld = (holder_of(&map, topic).is_none() && !map.catalog.is_retired(topic.id)).then(|| Arc::clone(topic));
        self.letter = Some(beside(Letters { group, cluster, subscription, unheld, append }.send()).boxed());
        Ok(())
    }

    /// Adds the next letters to a run. It ends before a letter that is removed or can't be read, so that this letter
    /// doesn't hold up the earlier ones. That is dealt with when it is the oldest.
    async fn extend_run(&mut self, run: &mut Run<'_>) {
        let later = self.group.look(|machine| {
            let letters = machine.subscriptions().get(self.subscription)?.outbox().letters();
            let later = letters.skip_while(|(number, _)| *number <= run.last).take(DEAD_LETTERS_SHARED);
            Some(Vec::from_iter(later.map(|(number, letter)| (number, letter.clone()))))
        });
        let log_start = self.progress.borrow().log_start;
        let mut reads = 0;
        for (number, letter) in later.flatten().unwrap_or_default() {
            reads += usize::from(!self.records.is_cached(letter.offset));
            if reads > RUN_READS_MAX || letter.offset < log_start || self.group.is_deleted(letter.offset) {
                return;
            }
            let Ok(record) = self.records.record(letter.offset).await else { return };
            if !run.push(number, &letter, record) {
                return;
            }
        }
    }

    /// Starts dropping the oldest dead letter, whose message retention has removed or a user has deleted. Nothing is
    /// published, so this needs neither the dead-letter topic nor a permission.
    ///
    /// `is_removed` says that the log start has passed the message. The letter then counts as lost, unless the message
    /// had been deleted before.
    fn drop_letter(&mut self, number: u32, letter: &DeadLetter, is_removed: bool) {
        let subscription = self.subscription;
        let was_deleted = self.group.look(|machine| machine.was_deleted_before_trim(letter.offset));
        let is_lost = is_removed && was_deleted != Some(true);
        if is_lost {
            let partition = self.partition.label();
            let offset = letter.offset;
            warn!(partition, %subscription, %offset, "retention removed a dead letter before it was published");
        }

        let command = match is_lost {
            true => PartitionCommand::Account(Accounting::DeadLetterLost { subscription, number }),
            false => PartitionCommand::DeadLettersSent { subscription, next: number + 1 },
        };
        let done = propose(self.group.clone(), command);
        self.letter = Some(async { confirmed(done.await?) }.boxed());
    }

    /// Whether the subscription has lost the permission to read its own topic or to publish to the dead-letter `topic`.
    fn lacks_permission(&self, map: &ClusterMap, info: &SubscriptionInfo, topic: &TopicState) -> bool {
        let is_revoked = |used| map.revoked(self.subscription, used).is_some();
        is_revoked(TopicUse::Read(info.topic)) || is_revoked(TopicUse::Publish(topic.id))
    }

    /// Handles the result of publishing dead letters. Returns when to check for the next ones.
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

/// The oldest dead letters, as far as they go to one partition and fit into one batch.
///
/// Only one run is published at a time. So a partition that has stored a letter proves that all earlier letters are
/// stored, wherever they went.
struct Run<'a> {
    map: &'a ClusterMap,
    cluster: &'a Cluster,
    topic: &'a TopicState,
    source: &'a Partition,
    subscription: &'a SubscriptionInfo,
    rules: TopicRules<'a>,
    /// The index of the destination partition.
    index: u32,
    first: u32,
    last: u32,
    /// When the newest letter failed.
    time_ms: u64,
    records: Vec<Record>,
    bytes: usize,
}

impl<'a> Run<'a> {
    /// Begins a run with the oldest letter and its number. `record` is the letter's original message.
    fn of(
        map: &'a ClusterMap,
        cluster: &'a Cluster,
        topic: &'a TopicState,
        source: &'a Partition,
        subscription: &'a SubscriptionInfo,
        oldest: (u32, &DeadLetter),
        record: Record,
    ) -> Self {
        let (first, letter) = oldest;
        let rules = TopicRules::of_topic(cluster, topic, Origin::DeadLetter);
        let index = place(map, topic, source, subscription, &record);
        let records = Vec::new();
        let mut run = Self {
            map,
            cluster,
            topic,
            source,
            subscription,
            rules,
            index,
            first,
            last: first,
            time_ms: 0,
            records,
            bytes: 0,
        };
        run.push(first, letter, record);
        run
    }

    /// Adds the next letter, and returns whether it belongs to the run. The first always does.
    fn push(&mut self, number: u32, letter: &DeadLetter, record: Record) -> bool {
        let Self { map, topic, source, subscription, .. } = *self;
        let is_elsewhere = place(map, topic, source, subscription, &record) != self.index;
        let mut record = with_provenance(self.rules.adapted(record), source, subscription, letter);
        if let Some(group) = map.share_group_of(subscription) {
            add_share_group_headers(&mut record, source, group, letter);
        }

        self.bytes += record.data.len() + record.overhead_bytes();
        let is_refused = self.bytes > MERGED_BYTES_MAX || record.validate(MESSAGE_BYTES_CAP).is_err();
        if !self.records.is_empty() && (is_elsewhere || is_refused) {
            return false;
        }
        self.last = number;
        self.time_ms = self.time_ms.max(letter.returned_ms);
        self.records.push(record);
        true
    }

    /// Builds the run's append. With `asks_others`, the topic's other partitions are first asked for the letters.
    fn append(self, asks_others: bool) -> Result<LettersAppend, End> {
        let Self { map, cluster, topic, rules, index, first, last, time_ms, records, .. } = self;
        let producer = DeadLetterOutbox::producer(self.subscription.id, self.source.id);
        let others = (0..topic.partition_count()).filter(|other| asks_others && *other != index);
        let probes = others.map(|other| probe(&rules, topic, other, producer, first)).collect::<Result<_, _>>()?;

        let partition = Partition::of(topic, index).map_err(|error| End::Letter(error.message().to_owned()))?;
        let stamp = ProducerStamp { id: producer, epoch: last, base_sequence: 0 };
        let stamp = (!is_planted(Bug::DeadLetterTwice)).then_some(stamp);
        let batch = checked(&rules, RecordBatchBuilder::new(partition.id, Codec::None, stamp).build_with(&records))?;
        let append = match map.writable_level() >= DeadLetterOutbox::BATCH_LEVEL {
            true => Append::of_letters(&batch, first, time_ms),
            false => Append::of_broker(&batch, time_ms),
        };
        let registers = records.iter().any(|record| cluster.blobs.needs_registration(topic.id, record));
        Ok(LettersAppend { partition, append, first, last, probes, registers })
    }
}

/// Dead letters that are being published.
struct Letters {
    group: RaftGroup,
    cluster: Arc<Cluster>,
    subscription: SubscriptionId,
    /// The dead-letter topic, if no subscription holds its letters yet.
    unheld: Option<Arc<TopicState>>,
    append: LettersAppend,
}

/// The append of the dead letters `first` to `last` to their topic, and the steps that must precede it.
struct LettersAppend {
    partition: Partition,
    append: Append,
    first: u32,
    last: u32,
    /// A [`probe`] for each other partition of the topic, if an earlier attempt may have stored letters there.
    probes: Vec<(Partition, Append)>,
    /// Whether a message refers to a blob, so that the destination topic must first be registered as a user of blobs.
    registers: bool,
}

impl Letters {
    /// Publishes the dead letters and records that in the source partition. Both steps are idempotent, also across
    /// leaders.
    async fn send(self) -> Result<(), End> {
        // The holder comes first, because the subscription may be deleted as soon as its letter is stored. If that
        // fails, the task for retention keeps the topic's messages, tries again, and logs the error.
        if let Some(topic) = &self.unheld {
            _ = self.cluster.hold_dead_letters(topic, Deadline::after(HOLDER_TIMEOUT)).await;
        }
        let next = self.append.send(&self.cluster).await?.saturating_add(1);
        let done = PartitionCommand::DeadLettersSent { subscription: self.subscription, next };
        confirmed(propose(self.group, done).await?)
    }
}

impl LettersAppend {
    /// Appends the dead letters, unless their topic has some of them already. Returns the number of the newest letter
    /// that the topic has. An earlier attempt may have had more letters than this one, or fewer.
    async fn send(self, cluster: &Cluster) -> Result<u32, End> {
        let mut stored = None;
        for (partition, probe) in self.probes {
            let answer = cluster.append_own(&partition, probe, SETTLEMENT_TIMEOUT).await;
            stored = stored.max(match answer.map_err(|error| End::Letter(error.message().to_owned()))? {
                Err(AppendRejected::Fenced { current, .. }) => Some(current),
                Err(AppendRejected::SequenceGap { expected: 1.., .. }) => Some(self.first),
                _ => None,
            });
        }
        if let Some(stored) = stored {
            return Ok(stored);
        }

        if self.registers {
            let registered = cluster.blobs.register(cluster.map.current(), self.partition.id.topic).await;
            registered.map_err(|error| End::Letter(error.message().to_owned()))?;
        }
        match cluster.append_own(&self.partition, self.append, SETTLEMENT_TIMEOUT).await {
            Ok(Err(AppendRejected::Fenced { current, .. })) => Ok(current),
            // A conflict means that an earlier attempt has stored the letter, when the topic had other settings.
            Ok(Ok(_) | Err(AppendRejected::SequenceConflict { .. })) => Ok(self.last),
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
/// because it skips sequence numbers, and the refusal tells which letter the partition has stored last.
fn probe(
    rules: &TopicRules<'_>,
    topic: &TopicState,
    index: u32,
    producer: ProducerId,
    number: u32,
) -> Result<(Partition, Append), End> {
    let partition = Partition::of(topic, index).map_err(|error| End::Letter(error.message().to_owned()))?;
    let stamp = ProducerStamp { id: producer, epoch: number, base_sequence: u32::MAX.into() };
    let batch =
        RecordBatchBuilder::new(partition.id, Codec::None, Some(stamp)).build_with(&[Record::new(0, "", [], "")]);
    Ok((partition, Append::of_broker(&checked(rules, batch)?, 0)))
}

fn checked(rules: &TopicRules<'_>, built: Result<RecordBatch, BatchError>) -> Result<Checked<RecordBatch>, End> {
    let batch = built.map_err(|error| End::Letter(error.to_string()))?;
    rules.accept_own(batch).map_err(|error| End::Letter(error.message().to_owned()))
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
