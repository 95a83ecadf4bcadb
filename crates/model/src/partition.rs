//! The state machine of one partition. It accepts or rejects appends, assigns offsets, and maps them to log entries.
//!
//! The Raft log is the message store, so the state machine keeps no payload. It reads only a batch's header, unless the
//! topic is keyed or the header flags records with a priority or a delivery time.

mod accounting;
mod append;
pub mod block;
mod checkpoint;
pub mod commit;
mod coordination;
mod deleted;
pub mod gaps;
pub mod import;
mod index_block;
mod invariants;
mod inventory;
pub mod jobs;
mod kafka_append;
pub mod kafka_transactions;
mod lanes;
mod log_segments;
mod merged;
mod offset_set;
mod outbox;
mod parts;
mod payload;
mod producer_expiry;
mod producers;
mod rejected;
pub mod rewrite;
mod route_transaction;
pub mod schedules;
mod staged;
pub mod streams;
pub mod subscription;
pub mod tier;
pub mod trace;
mod trimmed_deletions;
mod unpromised;

use serde::{Deserialize, Serialize};

pub use deleted::{Deleted, DeletionRejected};
pub use index_block::IndexBlock;
pub use kafka_append::KafkaAppend;
pub use lanes::{LaneRow, Lanes};
pub use log_segments::{LogSegment, LogSegments, RetentionInputs};
pub use merged::{MergedAppend, MergedPart};
pub use offset_set::{OffsetFilter, OffsetSet};
pub use outbox::{
    Acknowledged, Committed, OutboxBatch, OutboxEntry, Transaction, TransactionOutbox, TransactionRejected,
};
pub use payload::{MergeBudget, Payload};
pub use rejected::AppendRejected;
pub use route_transaction::RouteTransaction;

use crate::command::PartitionCommand;
use crate::ids::{Offset, PartitionId, SubscriptionId};
use crate::machine::{Applied, Change};
use crate::reply::Reply;
use crate::sabotage::{Bug, is_planted};
use append::to_index;
use commit::Commits;
use import::Stage;
use log_segments::Times;
use parts::Parts;
use producers::{Producers, Source};
use streams::{IndexScope, StreamKey, Streams, Unchanged};
use subscription::{
    Lane, LanePosition, SettlementDetails, Snapshot, SubscriptionChanged, SubscriptionRejected, Subscriptions,
};

/// The result of a successful append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Appended {
    /// Offset of the batch's first record.
    pub base_offset: Offset,
    /// Number of records.
    pub count: u32,
    /// An earlier attempt had appended the batch already; this one added nothing.
    pub duplicate: bool,
}

/// The replicated state of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionMachine {
    partition: PartitionId,
    /// Log index of the last entry seen; `None` before the first.
    last_index: Option<u64>,
    next_offset: Offset,
    /// Bytes of all accepted batches, those that were trimmed included.
    appended_bytes: u64,
    /// The last block of the offset index, not yet written to storage.
    open_index_block: IndexBlock,
    producers: Producers,
    log_segments: LogSegments,
    /// Append times of the open log segment; `None` if it is empty.
    open_times: Option<Times>,
    subscriptions: Subscriptions,
    lanes: Lanes,
    deleted: Deleted,
    /// The transaction outbox. Encoded after the other fields, and only if there ever was a transaction.
    #[serde(skip)]
    outgoing: TransactionOutbox,
    /// Group commit state. Encoded after the outbox, and only if there ever was a group commit.
    #[serde(skip)]
    commits: Commits,
    /// Event stream state. Encoded after the group commit state, and only in a keyed topic.
    #[serde(skip)]
    streams: Streams,
    /// Import progress. Encoded after the stream state, and only in an imported partition.
    #[serde(skip)]
    import: Stage,
    /// The optional parts of the state. They are encoded last, and each only if it is used.
    #[serde(skip)]
    parts: Parts,
}

impl PartitionMachine {
    /// An empty partition.
    pub fn new(partition: PartitionId) -> Self {
        Self {
            partition,
            last_index: None,
            next_offset: Offset::ZERO,
            appended_bytes: 0,
            open_index_block: IndexBlock::empty(0, Offset::ZERO),
            producers: Producers::default(),
            log_segments: LogSegments::default(),
            open_times: None,
            subscriptions: Subscriptions::default(),
            lanes: Lanes::default(),
            deleted: Deleted::default(),
            outgoing: TransactionOutbox::default(),
            commits: Commits::default(),
            streams: Streams::default(),
            import: Stage::NotBegun,
            parts: Parts::default(),
        }
    }

    /// The partition's id.
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// The oldest offset that is kept.
    pub fn log_start(&self) -> Offset {
        self.log_segments.log_start()
    }

    /// The end of the log. The next record gets this offset, unless a [gap](gaps) is pending.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Bytes of all batches that are kept.
    pub fn bytes(&self) -> u64 {
        self.appended_bytes.saturating_sub(self.log_segments.removed_bytes())
    }

    /// The inputs for retention decisions.
    pub fn retained(&self) -> RetentionInputs<'_> {
        RetentionInputs {
            log_segments: &self.log_segments,
            end: self.next_offset,
            appended_bytes: self.appended_bytes,
            open_since_ms: self.open_times.map(|times| times.oldest_ms),
        }
    }

    /// The last block of the offset index, not yet written to storage.
    pub fn open_index_block(&self) -> &IndexBlock {
        &self.open_index_block
    }

    /// The delivery state of the partition's subscriptions.
    pub fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    /// The priority lanes, which order the messages that have a priority or a delivery time.
    pub fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    /// Messages that were deleted.
    pub fn deleted(&self) -> &Deleted {
        &self.deleted
    }

    /// The transaction outbox.
    pub fn outgoing(&self) -> &TransactionOutbox {
        &self.outgoing
    }

    /// The group commit state: half messages, and the newest deduplication and transaction ids.
    pub fn commits(&self) -> &Commits {
        &self.commits
    }

    /// The part of the stream index that covers the current log.
    pub fn index_scope(&self) -> IndexScope {
        let rewrites = self.rewrites();
        let mut scope = self.streams.scope(self.log_start()..self.next_offset);
        scope.periods.splice(..0, rewrites.older_periods.iter().copied());
        IndexScope { copies: rewrites.finished, ..scope }
    }

    /// Whether a stream is known to have no message at `since` or later.
    pub fn is_unchanged(&self, key: StreamKey, since: Offset) -> bool {
        self.streams.confirms(&Unchanged { since, keys: vec![key] }, self.next_offset)
    }

    /// How many producers are remembered.
    pub fn producer_count(&self) -> usize {
        self.producers.len()
    }

    /// Log index of the last entry seen.
    pub fn last_index(&self) -> Option<u64> {
        self.last_index
    }

    /// Applies the command at `index`; see [`crate::machine::Machine::apply`].
    pub fn apply(&mut self, index: u64, command: PartitionCommand) -> Applied {
        self.note_command(index, &command);
        let applied = self.apply_command(index, command);
        self.note_staged(index);
        self.debug_assert_invariants(index);
        applied
    }

    #[expect(clippy::too_many_lines, reason = "a flat table of commands")]
    fn apply_command(&mut self, index: u64, command: PartitionCommand) -> Applied {
        if let Some(reply) = self.refusal_while_importing(&command) {
            return Applied { reply, changes: self.skip(index), effects: Vec::new() };
        }

        match command {
            PartitionCommand::Append { time_ms, batch } => self.apply_append(index, time_ms, batch, Source::Plain),
            PartitionCommand::AppendScoped { time_ms, scope, batch } => {
                self.apply_append(index, time_ms, batch, Source::Client { scope })
            }
            PartitionCommand::AppendOutboxBatch { time_ms, first_epoch, batch }
            | PartitionCommand::AppendLetters { time_ms, first_epoch, batch } => {
                self.apply_append(index, time_ms, batch, Source::Outbox { first_epoch })
            }
            PartitionCommand::AppendMerged(merged) => self.apply_merged(index, merged),
            PartitionCommand::AppendKafka(append) => self.apply_kafka_append(index, append),
            PartitionCommand::EndKafkaTransaction(end) => self.end_kafka_transaction(index, end),
            PartitionCommand::GroupCommit(commit) => self.apply_group_commit(index, commit),
            PartitionCommand::Schedules(step) => self.apply_schedule_step(index, step),
            PartitionCommand::ImportBatch(batch) => self.import_batch(index, batch),
            PartitionCommand::ImportStep(step) => self.import_step(index, step),
            PartitionCommand::TrimTo { offset } => {
                let mut changes = self.skip(index);
                if self.log_segments.trim_to(offset) {
                    changes.extend(self.follow_log_start());
                }
                self.log_start_reply(changes)
            }
            PartitionCommand::CloseSegment => {
                let changes = self.close_segment(index);
                self.log_start_reply(changes)
            }
            PartitionCommand::Release { time_ms } => {
                let changes = self.skip(index);
                self.lanes.release(time_ms);
                Applied { reply: Reply::Released(self.lanes.released_ms()), changes, effects: Vec::new() }
            }
            PartitionCommand::BeginSubscription { subscription, start, counts_removed } => {
                let changes = self.skip(index);
                let log_start = self.first_offset();
                let start = if counts_removed { self.promised_start(start) } else { start.max(log_start) };
                subscription_reply(Ok(self.subscriptions.begin(subscription, start, log_start)), changes)
            }
            PartitionCommand::EndSubscription { subscription } => {
                let changes = self.skip(index);
                subscription_reply(Ok(self.subscriptions.end(subscription)), changes)
            }
            PartitionCommand::BeginRecorded(begin) => {
                let changes = self.skip(index);
                subscription_reply(Ok(self.begin_recorded(begin)), changes)
            }
            PartitionCommand::Settle(settlement) => {
                let changes = self.skip(index);
                subscription_reply(self.settle(settlement, SettlementDetails::default()), changes)
            }
            PartitionCommand::SettleNoted(settlement, notes) => {
                let changes = self.skip(index);
                let details = SettlementDetails { notes: Some(notes), ..SettlementDetails::default() };
                subscription_reply(self.settle(settlement, details), changes)
            }
            PartitionCommand::DeadLettersSent { subscription, next } => {
                let changes = self.skip(index);
                subscription_reply(self.dead_letters_sent(subscription, next), changes)
            }
            PartitionCommand::Seek { subscription, request, to } => self.apply_seek(index, subscription, request, to),
            PartitionCommand::Rewind(rewind) => {
                let changes = self.skip(index);
                Applied { reply: Reply::Seeked(self.rewind(rewind)), changes, effects: Vec::new() }
            }
            PartitionCommand::Restore { subscription, request, snapshot } => {
                self.apply_restore(index, subscription, request, &snapshot)
            }
            PartitionCommand::Delete { ranges } => {
                let changes = self.skip(index);
                Applied { reply: Reply::Deleted(self.delete(ranges)), changes, effects: Vec::new() }
            }
            PartitionCommand::DeleteTracked { ranges } => {
                let changes = self.skip(index);
                Applied { reply: Reply::Deleted(self.delete_tracked(ranges)), changes, effects: Vec::new() }
            }
            PartitionCommand::Transact(transaction) => {
                let changes = self.skip(index);
                Applied { reply: Reply::Transacted(self.transact(transaction)), changes, effects: Vec::new() }
            }
            PartitionCommand::TransactRoute(route) => {
                let changes = self.skip(index);
                Applied { reply: Reply::Transacted(self.transact_route(route)), changes, effects: Vec::new() }
            }
            PartitionCommand::Redrive(redrive) => {
                let changes = self.skip(index);
                subscription_reply(self.redrive(redrive), changes)
            }
            PartitionCommand::Coordinate(entry) => self.coordinate(index, entry),
            PartitionCommand::Cleanup(step) => self.clean_up(index, step),
            PartitionCommand::Account(accounting) => self.account(index, accounting),
            PartitionCommand::SkipUnmatched(unmatched) => {
                let changes = self.skip(index);
                self.skip_unmatched(&unmatched);
                self.log_start_reply(changes)
            }
            PartitionCommand::ExpireProducers { time_ms, idle_ms } => {
                let changes = self.skip(index);
                self.expire_producers(time_ms, idle_ms);
                self.log_start_reply(changes)
            }
            PartitionCommand::OutboxEntriesSent { numbers } => {
                let changes = self.skip(index);
                self.outgoing.sent(&numbers);
                self.log_start_reply(changes)
            }
        }
    }

    /// Seeks a subscription to an offset, or to the first readable offset if that is later.
    fn apply_seek(&mut self, index: u64, subscription: SubscriptionId, request: u64, to: Offset) -> Applied {
        let changes = self.skip(index);

        let seeks = self.subscriptions.seeks();
        let start = self.subscriptions.seek(subscription, request, to.max(self.first_offset()));
        if self.subscriptions.seeks() != seeks {
            self.reset_outcomes(subscription, false);
        }
        Applied { reply: Reply::Seeked(start), changes, effects: Vec::new() }
    }

    /// Seeks a subscription to a snapshot.
    fn apply_restore(
        &mut self,
        index: u64,
        subscription: SubscriptionId,
        request: u64,
        snapshot: &Snapshot,
    ) -> Applied {
        let changes = self.skip(index);
        let ends = self.lanes.ends().chain([(Lane::LOG, LanePosition::at(self.next_offset))]).collect();
        let log = self.first_offset()..self.next_offset;

        let seeks = self.subscriptions.seeks();
        let start = self.subscriptions.restore(subscription, request, snapshot, log, &ends);
        if self.subscriptions.seeks() != seeks {
            self.reset_outcomes(subscription, true);
        }
        Applied { reply: Reply::Seeked(start), changes, effects: Vec::new() }
    }

    /// Drops the state of messages before the log start.
    fn follow_log_start(&mut self) -> Vec<Change> {
        let mut changes = Vec::new();
        self.subscriptions.trim_to(self.log_start());
        self.trim_jobs();
        self.trim_deletions();
        self.parts.gaps.trim_to(self.log_start());
        let trimmed = self.lanes.trimmed(self.log_start(), self.log_segments.released_ms());
        changes.extend((!trimmed.is_empty()).then_some(Change::LanesTrimmed(trimmed)));
        if self.partition.topic.is_keyed()
            && let Some(kept) = self.streams.trim_to(self.log_start()..self.next_offset)
        {
            self.parts.rewrites.older_periods.clear();
            changes.push(Change::StreamsTrimmed(kept));
        }
        changes
    }

    /// Applies a transaction. All checks run before the first change, so that a rejection has no effect.
    fn transact(&mut self, transaction: Transaction) -> Result<Committed, TransactionRejected> {
        if let Some(batches) = self.outgoing.committed(transaction.id) {
            return Ok(Committed { batches, duplicate: true });
        }
        self.outgoing.check_capacity(&transaction.batches)?;
        if let Some(acknowledged) = &transaction.acknowledged {
            self.subscriptions.check_unsettled(acknowledged)?;
            self.acknowledge(acknowledged);
        }
        Ok(Committed { batches: self.outgoing.commit(transaction), duplicate: false })
    }

    /// Closes the open log segment. Also starts a new index block, so that retention removes only whole blocks.
    fn close_segment(&mut self, index: u64) -> Vec<Change> {
        let mut changes = self.skip(index);
        let Some(times) = self.open_times else { return changes };
        let segment = LogSegment {
            last_index: index,
            end: self.next_offset,
            end_bytes: self.appended_bytes,
            newest_ms: times.newest_ms,
            released_ms: self.lanes.released_ms(),
        };
        if self.log_segments.close_segment(segment) {
            self.open_times = None;
            changes.extend(self.close_index_block(index + 1));
            changes.push(Change::Checkpoint);
        }
        changes
    }

    /// The result of a command that can't fail and has no reply of its own. It reports the log start.
    fn log_start_reply(&self, changes: Vec<Change>) -> Applied {
        Applied { reply: Reply::LogStart(self.log_start()), changes, effects: Vec::new() }
    }

    /// Skips the entry at `index`; see [`crate::machine::Machine::skip`].
    pub fn skip(&mut self, index: u64) -> Vec<Change> {
        let mut changes = self.begin_entry(index);
        self.open_index_block.push_skipped(index);
        changes.extend(self.close_full_index_block());
        changes
    }

    /// Injects follower bugs after an entry that another replica proposed. Does nothing in a normal build.
    pub fn sabotage_followers(&mut self) {
        if is_planted(Bug::DedupLostAtFailover) {
            self.producers = Producers::default();
        }
        if is_planted(Bug::AckLostAtFailover) {
            self.subscriptions.sabotage();
        }
    }
}

fn subscription_reply(outcome: Result<SubscriptionChanged, SubscriptionRejected>, changes: Vec<Change>) -> Applied {
    Applied { reply: Reply::Subscription(outcome), changes, effects: Vec::new() }
}
